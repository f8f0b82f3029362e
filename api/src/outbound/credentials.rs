//! The credentials of a user in a kubeconfig.

use ::http::header::HeaderValue;
use api_machinery::value::str_or_empty;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

/// Reads a file that a kubeconfig names.
type ReadFile<'a> = dyn FnMut(&str) -> Result<Vec<u8>, String> + 'a;

pub(crate) struct Credentials {
    /// Certificate and key as PEM.
    pub(super) identity: Option<(Vec<u8>, Vec<u8>)>,
    pub(super) authorization: Option<HeaderValue>,
}

impl Credentials {
    /// Reads a client certificate, and a token or a password.
    pub(crate) fn of_user(user: &Value, read: &mut ReadFile<'_>) -> Result<Self, String> {
        if let Some(field) = ["exec", "auth-provider"].into_iter().find(|field| !user[*field].is_null()) {
            return Err(format!("credentials by `{field}` are not supported"));
        }
        let certificate = file_or_data(user, "client-certificate", read)?;
        let identity =
            if certificate.is_empty() { None } else { Some((certificate, file_or_data(user, "client-key", read)?)) };
        // As in client-go, a readable file wins.
        let token = match (file(user, "tokenFile", read), str_or_empty(user, &["token"])) {
            (Ok(Some(token)), _) => token,
            (Err(error), "") => return Err(error),
            (_, inline) => inline.into(),
        };
        let [name, password] = ["username", "password"].map(|field| str_or_empty(user, &[field]));
        let text = if !token.is_empty() {
            [&b"Bearer "[..], token.trim_ascii()].concat()
        } else if !name.is_empty() {
            format!("Basic {}", STANDARD.encode(format!("{name}:{password}"))).into_bytes()
        } else {
            return Ok(Self { identity, authorization: None });
        };
        let mut header = HeaderValue::from_bytes(&text).map_err(|_| "invalid token")?;
        header.set_sensitive(true);
        Ok(Self { identity, authorization: Some(header) })
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credentials")
    }
}

/// The base64 in `FIELD-data`, or else the content of the file in `field`; empty if the entry has neither.
pub(crate) fn file_or_data(entry: &Value, field: &str, read: &mut ReadFile<'_>) -> Result<Vec<u8>, String> {
    match str_or_empty(entry, &[&format!("{field}-data")]) {
        "" => Ok(file(entry, field, read)?.unwrap_or_default()),
        data => STANDARD.decode(data).map_err(|error| format!("{field}-data: {error}")),
    }
}

/// Reads the file that `field` names. An empty one is an error: it would disable the credentials, or select the CAs of the machine.
fn file(entry: &Value, field: &str, read: &mut ReadFile<'_>) -> Result<Option<Vec<u8>>, String> {
    let name = str_or_empty(entry, &[field]);
    if name.is_empty() {
        return Ok(None);
    }
    let content = read(name)?;
    if content.trim_ascii().is_empty() { Err(format!("{field}: {name} is empty")) } else { Ok(Some(content)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn secrets_come_from_files_or_from_the_kubeconfig() {
        let read = |user: Value| Credentials::of_user(&user, &mut |file: &str| Ok(format!("{file}\n").into_bytes()));
        let both = read(json!({"client-certificate": "c", "client-key-data": "aw==", "tokenFile": "t"})).unwrap();
        assert_eq!(both.identity, Some((b"c\n".to_vec(), b"k".to_vec())));
        assert_eq!(both.authorization.unwrap(), "Bearer t");
        assert_eq!(read(json!({"username": "a", "password": "b"})).unwrap().authorization.unwrap(), "Basic YTpi");
        assert!(read(json!({})).unwrap().authorization.is_none());
        assert_eq!(read(json!({"exec": {}})).unwrap_err(), "credentials by `exec` are not supported");
    }

    #[test]
    fn conflicting_fields_have_the_precedence_of_client_go() {
        let user = json!({"client-certificate": "file", "client-certificate-data": "Yw==", "client-key-data": "aw==",
            "token": "inline", "tokenFile": "file"});
        let credentials = Credentials::of_user(&user, &mut |file: &str| Ok(file.into())).unwrap();
        assert_eq!(credentials.identity, Some((b"c".to_vec(), b"k".to_vec())));
        assert_eq!(credentials.authorization.unwrap(), "Bearer file");
        let without_file = Credentials::of_user(&user, &mut |_: &str| Err("not found".to_owned())).unwrap();
        assert_eq!(without_file.authorization.unwrap(), "Bearer inline");
    }
}
