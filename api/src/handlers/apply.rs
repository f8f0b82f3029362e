//! Server-side apply: PATCH with a configuration in YAML or JSON.

use super::Call;
use crate::http::{Body, RequestBody};
use crate::registry::create::set_scope;
use crate::registry::lane::BRIEF_OBJECT_BYTES_MAX;
use crate::registry::options::WriteOptions;
use crate::registry::ownership::check_applied_scale;
use ::http::Response;
use api_machinery::codec::{self, DecodeError, Decoded, Format};
use api_machinery::gvk::GroupVersion;
use api_machinery::meta;
use api_machinery::schema::FieldValidation;
use api_machinery::status::Status;
use api_machinery::structural::convert_whole_floats;
use api_machinery::value::type_of;
use futures::FutureExt;
use serde_json::{Map, Value};

/// Prefix of the error about repeated keys, which warnings omit.
const REPEATED_KEYS: &str = "yaml: unmarshal errors:\n  ";

impl Call<'_> {
    pub(super) async fn apply(&self, body: RequestBody) -> Result<Response<Body>, Status> {
        let (options, force) = WriteOptions::parse_apply(self.query())?;
        let bytes = self.read(body).await?;
        let decoded = self.decode_config(&bytes).await?;
        self.accept_decoded(bytes.len(), decoded.memory_bytes).await?;
        drop(bytes);
        let mut config = decoded.value;
        self.cx.audit.iter().try_for_each(|audit| audit.patch(|| codec::encode(&config)))?;
        self.check_config(&config)?;
        let (registry, kind, name) = (self.registry(), self.kind, self.name());
        let mut cx = self.registry_cx(options.dry_run);
        cx.manager.has_applied = true;
        if !meta::name(&config).is_empty() {
            self.check_name(&config)?;
        }
        self.check_repeated(&decoded.duplicates, options.field_validation)?;
        let written = match self.cx.info.subresource() {
            "scale" => {
                check_applied_scale(&config)?;
                set_scope(kind, self.namespace(), &mut config)?;
                // The configuration may omit the name, but validation requires it.
                meta::set_name(&mut config, name);
                registry.apply_scale(kind, &cx, name, &config, force).await?
            }
            _ => {
                let may_create = || {
                    async {
                        self.check_name(&config)?;
                        self.may_create().await
                    }
                    .boxed()
                };
                if self.form.is_some() {
                    self.shown.check_config(&cx, &config)?;
                }
                let applied = |live: Option<&Value>| -> Result<Value, Status> {
                    let mut object = match self.form {
                        Some(form) => {
                            let mut object = kind.apply(&cx, live, &form.configure(&config, live, kind), force)?;
                            form.unprune(&mut object, &config, live);
                            object
                        }
                        None => kind.apply(&cx, live, &config, force)?,
                    };
                    // The configuration can clear the name. For a new object, `may_create` checks the name.
                    if live.is_some() {
                        self.check_name(&object)?;
                    }
                    self.check_form(&mut object, live)?;
                    Ok(object)
                };
                registry.apply(kind, &cx, name, applied, may_create).await?
            }
        };
        self.written(&written).await
    }

    /// Decodes a configuration. Most clients send JSON, which is a subset of YAML but is decoded faster.
    async fn decode_config(&self, body: &[u8]) -> Result<Decoded, Status> {
        match body.trim_ascii_start().starts_with(b"{").then(|| codec::decode(Format::Json, body)) {
            Some(Ok(decoded)) if decoded.duplicates.is_empty() => return into_object(decoded),
            Some(Err(error @ DecodeError::TooLarge)) => return Err(Status::request_entity_too_large(error)),
            _ => {}
        }
        // Short YAML can expand to tens of megabytes. A long body has already waited in `read`.
        if body.len() <= BRIEF_OBJECT_BYTES_MAX {
            self.wait_for_thread(body.len()).await?;
        }
        into_object(codec::decode(Format::Yaml, body).map_err(|error| match error {
            DecodeError::TooLarge => Status::request_entity_too_large(error),
            _ => Status::bad_request(format!("error encoding patch: error converting YAML to JSON: {error}")),
        })?)
    }

    /// Checks the kind and version of a configuration, and that it has no `managedFields`.
    fn check_config(&self, config: &Value) -> Result<(), Status> {
        let expected = self.body_kind();
        let (kind, api_version) = (meta::kind(config), meta::api_version(config));
        if kind != expected.kind || api_version != expected.api_version() {
            let version = GroupVersion::parse(api_version).unwrap_or_default();
            let text = format!("invalid object type: {}/{}, Kind={kind}", version.group, version.version);
            return Err(Status::bad_request(text));
        }
        match config.get("metadata").and_then(|metadata| metadata.get("managedFields")) {
            None | Some(Value::Null) => Ok(()),
            Some(_) => Err(Status::bad_request("metadata.managedFields must be nil")),
        }
    }

    /// Reports repeated keys as an error or as warnings.
    fn check_repeated(&self, repeated: &[String], validation: FieldValidation) -> Result<(), Status> {
        for text in repeated {
            match validation {
                FieldValidation::Ignore => {}
                FieldValidation::Warn => {
                    let lines = text.strip_prefix(REPEATED_KEYS).unwrap_or(text).split("\n  ");
                    lines.for_each(|line| self.cx.warn(line.to_owned()));
                }
                FieldValidation::Strict => {
                    let text = format!("error strict decoding patch: error converting YAML to JSON: {text}");
                    return Err(Status::bad_request(text));
                }
            }
        }
        Ok(())
    }
}

/// Fails unless the configuration is an object, or null, which becomes an empty one.
fn into_object(mut decoded: Decoded) -> Result<Decoded, Status> {
    match decoded.value {
        Value::Null => decoded.value = Value::Object(Map::new()),
        // Otherwise 1.0 would conflict with a stored 1.
        Value::Object(_) => convert_whole_floats(&mut decoded.value),
        other => {
            return Err(Status::bad_request(format!(
                "error decoding patch: error unmarshaling JSON: while decoding JSON: json: cannot unmarshal {} into Go value of \
                 type map[string]interface {{}}",
                type_of(&other)
            )));
        }
    }
    Ok(decoded)
}
