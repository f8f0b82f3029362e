//! The file of `--encryption-provider-config`: an EncryptionConfiguration of `apiserver.config.k8s.io/v1`, checked with
//! kube-apiserver's rules and messages.

use super::chain::{Chain, Key, Provider};
use super::cipher::Cipher;
use api_machinery::codec::{self, Format};
use api_machinery::field::{Error, ErrorList, Path};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;

/// Names by which kube-apiserver accepts the file. The second one is from before Kubernetes 1.13.
const KINDS: [(&str, &str); 2] =
    [("apiserver.config.k8s.io/v1", "EncryptionConfiguration"), ("v1", "EncryptionConfig")];
const OVERLAP: &str = "using overlapping resources such as 'secrets' and '*.' in the same resource list is not allowed as \
                       they will be masked";

/// Failure to use the file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("error decoding encryption provider configuration: {0}")]
    Decode(String),
    /// A field has an invalid value.
    #[error("{0}")]
    Invalid(String),
    /// A rule would have no effect.
    #[error("resource {resource:?} is masked by earlier rule {rule:?}")]
    Masked { resource: String, rule: String },
}

/// The providers of each resource. The default encrypts nothing.
#[derive(Debug, Default)]
pub struct EncryptionConfig {
    /// By group and resource; each can be `*`.
    chains: HashMap<(String, String), Arc<Chain>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Document {
    kind: String,
    api_version: String,
    #[serde(default)]
    resources: Vec<Rule>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Rule {
    #[serde(default)]
    resources: Vec<String>,
    #[serde(default)]
    providers: Vec<Providers>,
}

/// One item of the list of providers; exactly one field must be set.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Providers {
    aesgcm: Option<Keys>,
    aescbc: Option<Keys>,
    secretbox: Option<Keys>,
    identity: Option<Empty>,
    kms: Option<Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Empty {}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Keys {
    #[serde(default)]
    keys: Vec<NamedSecret>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NamedSecret {
    #[serde(default)]
    name: String,
    /// Base64.
    #[serde(default)]
    secret: String,
}

impl EncryptionConfig {
    /// Reads the content of the file, YAML or JSON.
    ///
    /// # Errors
    /// See [`ConfigError`]. Messages do not quote the values of keys.
    pub fn parse(content: &[u8]) -> Result<Self, ConfigError> {
        let decoded = codec::decode(Format::Yaml, content).map_err(|error| ConfigError::Decode(error.to_string()))?;
        if let Some(duplicate) = decoded.duplicates.first() {
            return Err(ConfigError::Decode(format!("strict decoding error: {duplicate}")));
        }
        let document: Document = serde_json::from_value(decoded.value).map_err(|error| shape_error(&error))?;
        if !KINDS.contains(&(&document.api_version, &document.kind)) {
            let kind = format!("no kind {:?} is registered for version {:?}", document.kind, document.api_version);
            return Err(ConfigError::Decode(kind));
        }
        let (root, mut errors) = (Path::root("resources"), ErrorList::new());
        if document.resources.is_empty() {
            errors.push(Error::required(&root, "at least one resources is required"));
        }
        let mut chains: HashMap<(String, String), Chain> = HashMap::new();
        let mut masked = None;
        for (index, rule) in document.resources.iter().enumerate() {
            let path = root.index(index);
            check_resources(&rule.resources, &path.child("resources"), &mut errors);
            let providers = providers(&rule.providers, &path.child("providers"), &mut errors);
            for resource in &rule.resources {
                let (group, name) = split(resource);
                let earlier = [(group, "*"), ("*", "*")].into_iter().find(|(group, name)| {
                    // A list may have only one wildcard, so this one is from an earlier rule.
                    chains.contains_key(&((*group).to_owned(), (*name).to_owned()))
                });
                if let Some(earlier) = earlier {
                    masked.get_or_insert_with(|| ConfigError::Masked {
                        resource: shown((group, name)),
                        rule: shown(earlier),
                    });
                }
                chains.entry((group.to_owned(), name.to_owned())).or_default().0.extend(providers.iter().cloned());
            }
        }
        match (errors.aggregate(), masked) {
            (Some(message), _) => Err(ConfigError::Invalid(message)),
            (None, Some(masked)) => Err(masked),
            (None, None) => {
                Ok(Self { chains: chains.into_iter().map(|(resource, chain)| (resource, Arc::new(chain))).collect() })
            }
        }
    }

    /// The providers of a resource: those for exactly this one, else for its group, else for all.
    pub(super) fn chain(&self, group: &str, resource: &str) -> Option<Arc<Chain>> {
        if self.chains.is_empty() {
            return None;
        }
        let find = |group: &str, resource: &str| self.chains.get(&(group.to_owned(), resource.to_owned()));
        find(group, resource).or_else(|| find(group, "*")).or_else(|| find("*", "*")).cloned()
    }
}

/// Splits `deployments.apps`; the core group is empty.
fn split(text: &str) -> (&str, &str) {
    text.split_once('.').map_or(("", text), |(resource, group)| (group, resource))
}

fn shown((group, resource): (&str, &str)) -> String {
    match (group, resource) {
        ("", "*") => "*.".to_owned(),
        ("", resource) => resource.to_owned(),
        (group, resource) => format!("{resource}.{group}"),
    }
}

fn check_resources(resources: &[String], path: &Path, errors: &mut ErrorList) {
    if resources.is_empty() {
        errors.push(Error::required(path, format!("at least one {path} is required")));
    }
    let parsed: Vec<_> = resources.iter().map(|resource| split(resource)).collect();
    let pairs = || parsed.iter().enumerate().flat_map(|(at, one)| parsed[..at].iter().map(move |other| (one, other)));
    if pairs().any(|(one, other)| one == other) {
        let detail = "the same resource cannot be specified multiple times";
        errors.push(Error::invalid(path, resources.to_vec(), detail));
    }
    let masks = |one: &(&str, &str), other: &(&str, &str)| *one == ("*", "*") || (one.0 == other.0 && one.1 == "*");
    if pairs().any(|(one, other)| one != other && (masks(one, other) || masks(other, one))) {
        errors.push(Error::invalid(path, resources.to_vec(), OVERLAP));
    }
    for (index, resource) in resources.iter().enumerate() {
        let detail = match (resource.as_str(), split(resource)) {
            _ if resource.to_lowercase() != *resource => "resource name should not contain capital letters",
            ("*", _) => "use '*.' to encrypt all the resources from core API group or *.* to encrypt all resources",
            ("apiserveripinfo" | "serviceipallocations" | "servicenodeportallocations", _) => {
                "resources which do not have REST API/s cannot be encrypted"
            }
            (_, ("events.k8s.io", _)) => {
                "'*.events.k8s.io' objects are stored using the 'events' API group in etcd. Use 'events' instead in the \
                 config file"
            }
            (_, ("extensions", _)) => "'extensions' group has been removed and cannot be used for encryption",
            (_, ("*", name)) if name != "*" => "encrypting the same resource across groups is not supported",
            _ => continue,
        };
        errors.push(Error::invalid(&path.index(index), resource.as_str(), detail));
    }
}

fn providers(list: &[Providers], path: &Path, errors: &mut ErrorList) -> Vec<Provider> {
    if list.is_empty() {
        errors.push(Error::required(path, format!("at least one {path} is required")));
    }
    let mut read = Vec::new();
    for (index, provider) in list.iter().enumerate() {
        let path = path.index(index);
        let mut keys = |field, keys: &Option<Keys>, prefix, title, lengths, make| {
            let keys = keys.as_ref()?;
            let keys = self::keys(&keys.keys, &path.child(field).child("keys"), prefix, lengths, make, errors);
            Some(Provider::Keys { prefix, title, keys })
        };
        let found = [
            keys("aesgcm", &provider.aesgcm, "k8s:enc:aesgcm:v1:", "AES", &AES_KEY_BYTES[..], Cipher::aes_gcm as Make),
            keys("aescbc", &provider.aescbc, "k8s:enc:aescbc:v1:", "AES", &AES_KEY_BYTES, Cipher::aes_cbc),
            keys("secretbox", &provider.secretbox, "k8s:enc:secretbox:v1:", "Secretbox", &[32], Cipher::secretbox),
            provider.identity.as_ref().map(|_| Provider::Identity),
        ];
        let mut found: Vec<Provider> = found.into_iter().flatten().collect();
        let detail = match (found.len(), &provider.kms) {
            (1, None) => {
                read.append(&mut found);
                continue;
            }
            (0, None) => {
                "provider does not contain any of the expected providers: KMS, AESGCM, AESCBC, Secretbox, Identity"
            }
            (0, Some(_)) => "KMS plugins are not supported",
            _ => "more than one provider specified in a single element, should split into different list elements",
        };
        // The value is not shown, because it has secrets.
        errors.push(Error::invalid_hidden(&path, detail));
    }
    read
}

/// Lengths of the keys of AES-128, AES-192 and AES-256.
const AES_KEY_BYTES: [usize; 3] = [16, 24, 32];
/// Length of the shortest key in base64.
const SECRET_CHARACTERS_MIN: usize = 24;

/// Makes a cipher from a secret of an allowed length.
type Make = fn(&[u8]) -> Option<Cipher>;

fn keys(
    list: &[NamedSecret],
    path: &Path,
    prefix: &str,
    lengths: &[usize],
    make: Make,
    errors: &mut ErrorList,
) -> Vec<Key> {
    if list.is_empty() {
        errors.push(Error::required(path, "at least one keys is required"));
    }
    let mut read = Vec::new();
    for (index, NamedSecret { name, secret }) in list.iter().enumerate() {
        let path = path.index(index);
        if name.is_empty() {
            errors.push(Error::required(&path.child("name"), "name is a mandatory field for a key"));
        }
        let path = path.child("secret");
        if secret.is_empty() {
            errors.push(Error::required(&path, "secret is a mandatory field for a key"));
            continue;
        }
        let Ok(secret) = STANDARD.decode(secret.replace(['\r', '\n'], "")) else {
            errors.push(Error::invalid(&path, "REDACTED", "secrets must be base64 encoded"));
            continue;
        };
        match make(&secret) {
            Some(cipher) => read.push(Key::new(prefix, name, &secret, cipher)),
            None => {
                let lengths: Vec<String> = lengths.iter().map(ToString::to_string).collect();
                let (is, allowed) = (secret.len(), lengths.join(" "));
                let detail = format!("secret is not of the expected length, got {is}, expected one of [{allowed}]");
                errors.push(Error::invalid(&path, "REDACTED", detail));
            }
        }
    }
    read
}

/// The error for a document of the wrong shape. serde quotes an unexpected string or field, which can be a misplaced key.
fn shape_error(error: &serde_json::Error) -> ConfigError {
    let message = error.to_string();
    let unknown = message.strip_prefix("unknown field `").and_then(|rest| rest.rsplit_once("`, expected "));
    if let Some((_, expected)) = unknown.filter(|(field, _)| field.len() >= SECRET_CHARACTERS_MIN) {
        return ConfigError::Decode(format!("unknown field, expected {expected}"));
    }
    match message.strip_prefix("invalid type: string ").and_then(|rest| rest.rsplit_once(", expected ")) {
        Some((_, expected)) => ConfigError::Decode(format!("invalid type: string, expected {expected}")),
        None => ConfigError::Decode(message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_does_not_quote_a_misplaced_key() {
        let content = b"resources: [{providers: [{aesgcm: {keys: [c2VjcmV0]}}]}]";
        let error = EncryptionConfig::parse(content).err().unwrap().to_string();
        assert!(error.contains("invalid type: string") && !error.contains("c2VjcmV0"), "{error}");
    }

    #[test]
    fn an_error_does_not_quote_a_key_that_follows_its_field_without_a_space() {
        let content = b"resources: [{providers: [{aesgcm: {keys: [{name: k, secret:c2VjcmV0IGlzIHNlY3VyZQ==}]}}]}]";
        let error = EncryptionConfig::parse(content).err().unwrap().to_string();
        assert!(error.contains("unknown field") && !error.contains("c2VjcmV0"), "{error}");
    }
}
