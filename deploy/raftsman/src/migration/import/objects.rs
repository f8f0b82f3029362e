//! Converts the keys and values of kube-apiserver to those of this server. A key that cannot be converted fails the import.

use super::cluster::Cluster;
use super::versions;
use crate::migration::layout::{self, ROOT};
use anyhow::{Context, Result, bail, ensure};
use api::registry::Strategy;
use api::resources::core::pod::size_reserve::LIFECYCLE_BYTES;
use api_machinery::schema::Schema;
use api_machinery::structural::OBJECT_META;
use api_machinery::{codec, meta, value};
use api_storage::{EncryptionConfig, NewObject, Resource, offline};
use serde_json::Value;
use std::collections::{BTreeMap, HashMap, HashSet};
use store::backup::Contents;
use store_types::KeyValue;

/// Keys that are no objects. This server computes the allocated addresses and ports from the Services when it starts.
const BOOKKEEPING: [&str; 4] =
    ["compact_rev_key", "/registry/masterleases/", "/registry/peerserverleases/", "/registry/ranges/"];
const DEFINITIONS: &[u8] = b"/registry/apiextensions.k8s.io/customresourcedefinitions/";
/// A key that every cluster has.
const SYSTEM_NAMESPACE: &str = "/registry/namespaces/kube-system";
const ENCRYPTED: &[u8] = b"k8s:enc:";
/// Lines of the error about keys that cannot be converted, apart from those that are [`BeyondLimit`].
const PROBLEMS_SHOWN_MAX: usize = 30;
/// Bytes of the transaction of an update, apart from the value and three copies of the key.
const TRANSACTION_BYTES: usize = 64;

struct Converter<'a> {
    /// By their prefix in etcd. Custom resources have no strategy.
    resources: HashMap<String, (Resource, Option<&'static dyn Strategy>)>,
    /// Prefixes of the custom resources that have a conversion webhook.
    with_webhook: HashSet<String>,
    encryption: Option<&'a EncryptionConfig>,
    cluster: Cluster,
    warnings: Vec<String>,
    /// The objects with unknown fields, by their prefix: the first one with its field, and their number.
    with_unknown_fields: BTreeMap<String, (String, usize)>,
}

/// Result of [`convert`].
pub(super) struct Converted {
    pub(super) contents: Contents,
    pub(super) cluster: Cluster,
    pub(super) warnings: Vec<String>,
}

/// Keys that cannot be converted, by their first two segments and the reason: the first key, and the number of keys.
type Problems = BTreeMap<(String, String), (String, usize)>;

/// The reason why the API would reject an object. Each such key is listed, so that it can be passed to `--skip-key`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct BeyondLimit(String);

/// Converts all keys but those that begin with one of `skipped`. Objects are encrypted again as `encryption` defines.
pub(super) fn convert(
    mut contents: Contents,
    encryption: Option<&EncryptionConfig>,
    skipped: &[String],
) -> Result<Converted> {
    let mut pairs = std::mem::take(&mut contents.pairs);
    ensure!(
        pairs.iter().any(|pair| pair.key == SYSTEM_NAMESPACE),
        "the snapshot is not that of a Kubernetes cluster: it lacks the key {SYSTEM_NAMESPACE}"
    );
    let ignored: Vec<&str> = skipped.iter().map(String::as_str).chain(BOOKKEEPING).collect();
    pairs.retain(|pair| !ignored.iter().any(|prefix| pair.key.starts_with(prefix.as_bytes())));
    // Definitions first, because they add resources.
    pairs.sort_by_key(|pair| !pair.key.starts_with(DEFINITIONS));
    let (mut converter, mut problems) = (Converter::new(encryption), Problems::new());
    let mut beyond_limits = Vec::new();
    for pair in pairs {
        match converter.convert(&pair) {
            Ok(converted) => contents.pairs.push(converted),
            Err(error) if error.is::<BeyondLimit>() => {
                beyond_limits.push(format!("  {}: {error}", quote(&pair.key)));
            }
            Err(error) => {
                let key = String::from_utf8_lossy(&pair.key);
                let start = key.split_inclusive('/').take(if key.starts_with(ROOT) { 3 } else { 2 }).collect();
                problems.entry((start, format!("{error:#}"))).or_insert((quote(&pair.key), 0)).1 += 1;
            }
        }
    }
    ensure!(problems.is_empty() && beyond_limits.is_empty(), report(&problems, beyond_limits));
    let Converter { cluster, mut warnings, with_unknown_fields, .. } = converter;
    warnings.extend(with_unknown_fields.into_iter().map(|(resource, (first, count))| {
        format!("{resource}: dropped unknown fields (objects: {count}); example: {first}")
    }));
    Ok(Converted { contents, cluster, warnings })
}

fn report(problems: &Problems, beyond_limits: Vec<String>) -> String {
    let count = problems.values().map(|(_, count)| count).sum::<usize>() + beyond_limits.len();
    let mut lines = vec![format!(
        "failed to convert {count} keys; correct them in the old cluster, or omit them with --skip PREFIX or --skip-key KEY"
    )];
    lines.extend(problems.iter().take(PROBLEMS_SHOWN_MAX).map(|((_, reason), (key, count))| match count - 1 {
        0 => format!("  {key}: {reason}"),
        more => format!("  {key} and {more} more: {reason}"),
    }));
    lines.extend(beyond_limits);
    // A reason can contain text of the object.
    lines.iter().map(|line| line.replace(char::is_control, " ")).collect::<Vec<_>>().join("\n")
}

/// Decodes a custom object. kube-apiserver accepts times in its metadata that would fail the lists of metadata in protobuf here.
fn decode_custom(json: &[u8]) -> Result<Value> {
    let (mut object, schema) = (codec::decode_json(json)?, Schema::built_in());
    if let (Some(definition), Some(metadata)) = (schema.named(OBJECT_META), object.get_mut("metadata")) {
        definition.conform(schema, metadata).map_err(|error| BeyondLimit(format!("invalid metadata: {error}")))?;
    }
    Ok(object)
}

/// A key as a word for bash, without control characters. Tenants choose the names, and an administrator copies the key into a command.
fn quote(key: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/.:-_".contains(byte);
    let escape = |byte: &u8| if is_plain(byte) { char::from(*byte).to_string() } else { format!("\\x{byte:02x}") };
    let text: String = key.iter().map(escape).collect();
    if key.iter().all(is_plain) { text } else { format!("$'{text}'") }
}

impl<'a> Converter<'a> {
    fn new(encryption: Option<&'a EncryptionConfig>) -> Self {
        let entry = |kind: &'static dyn Strategy| {
            let info = kind.info();
            let resource = Resource::new(info.group, info.version, info.resource, info.kind, info.namespaced);
            (layout::prefix(info.group, info.resource), (resource, Some(kind)))
        };
        let resources = layout::stored_kinds().map(entry).collect();
        Self {
            resources,
            with_webhook: HashSet::new(),
            encryption,
            cluster: Cluster::default(),
            warnings: Vec::new(),
            with_unknown_fields: BTreeMap::new(),
        }
    }

    fn convert(&mut self, pair: &KeyValue) -> Result<KeyValue> {
        let key = std::str::from_utf8(&pair.key).ok().and_then(|key| key.strip_prefix(ROOT));
        let key = key.context("not a key of kube-apiserver")?;
        // A prefix has one or two segments.
        let mut splits = key.match_indices('/').take(2).map(|(at, _)| (&key[..at], &key[at + 1..]));
        let found = splits.find_map(|(prefix, path)| Some((self.resources.get(prefix)?, path)));
        let ((resource, kind), path) = found.context("neither a built-in resource nor one with a definition")?;
        let (group, plural) = (&*resource.group, &*resource.resource);
        let plain = match self.encryption {
            Some(config) => config.open(group, plural, &pair.key, &pair.value).context("failed to decrypt")?,
            None if pair.value.starts_with(ENCRYPTED) => {
                bail!("encrypted: give the file of kube-apiserver with --encryption-provider-config")
            }
            None => pair.value.clone(),
        };
        let (mut object, unknown) = match kind {
            Some(kind) => versions::decode(*kind, &plain)?,
            None => (decode_custom(&plain)?, None),
        };
        if let Some(unknown) = unknown {
            let first = || (format!("{}: {unknown}", quote(&pair.key)), 0);
            self.with_unknown_fields.entry(layout::prefix(group, plural)).or_insert_with(first).1 += 1;
        }
        value::remove(&mut object, &["metadata", "selfLink"]);
        let (namespace, name) = path.split_once('/').map_or((None, path), |(namespace, name)| (Some(namespace), name));
        ensure!(
            name == meta::name(&object) && namespace.is_some() == resource.namespaced,
            "the value is another object"
        );
        match kind {
            Some(kind) => api::registry::check_import(kind.info(), &object),
            None => api::custom::check_import(&object, self.with_webhook.contains(&layout::prefix(group, plural))),
        }
        .map_err(BeyondLimit)?;
        let bytes_max = store::REQUEST_BYTES_MAX - if (group, plural) == ("", "pods") { LIFECYCLE_BYTES } else { 0 };
        let (new_key, new_value) = loop {
            // The server computes the fields of a custom object when it reads one without them.
            let fields = kind.map(|kind| kind.fields(&object)).unwrap_or_default();
            let (key, mut value) = offline::encode(resource, namespace, name, &NewObject { value: &object, fields })?;
            if let Some(config) = self.encryption {
                value = config.seal(group, plural, &key, &value);
            }
            // JSON can be six times as long as protobuf. The store would reject every update of a longer object.
            if value.len() + 3 * key.len() + TRANSACTION_BYTES <= bytes_max {
                break (key, value);
            }
            // The API also drops managedFields from an object that is too long.
            if value::remove(&mut object, &["metadata", "managedFields"]).is_none() {
                bail!(BeyondLimit(format!("longer than the store's limit of {} KiB as JSON", bytes_max >> 10)));
            }
            self.warnings
                .push(format!("{} is imported without managedFields, because it is too long", quote(&pair.key)));
        };
        if pair.key.starts_with(DEFINITIONS) {
            self.define(&object)?;
        }
        self.cluster.observe(key, object);
        Ok(KeyValue { key: new_key, value: new_value, ..*pair })
    }

    fn define(&mut self, definition: &Value) -> Result<()> {
        let text = |path: &[&str]| value::str_or_empty(&definition["spec"], path).to_owned();
        let (group, plural) = (text(&["group"]), text(&["names", "plural"]));
        ensure!(!layout::is_built_in(&group, &plural), "the resource of this definition is built in here");
        let prefix = layout::prefix(&group, &plural);
        if text(&["conversion", "strategy"]) == "Webhook" {
            self.with_webhook.insert(prefix.clone());
        }
        let resource = Resource::new(group, "", plural, text(&["names", "kind"]), text(&["scope"]) == "Namespaced");
        self.resources.insert(prefix, (resource, None));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_object_that_loses_its_managed_fields_gets_a_warning() {
        let metadata = json!({"name": "a", "namespace": "n", "managedFields": [{"manager": "m".repeat(10_000)}]});
        let data = json!({"a": "x".repeat(1530 * 1024)});
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
        let key = "/registry/configmaps/n/a";
        let pair = KeyValue { key: key.into(), value: object.to_string().into(), ..KeyValue::default() };
        let mut converter = Converter::new(None);
        let stored = converter.convert(&pair).unwrap().value;
        let stored = String::from_utf8_lossy(&stored);
        assert!(stored.contains(&data.to_string()) && !stored.contains("managedFields"));
        assert_eq!(converter.warnings, [format!("{key} is imported without managedFields, because it is too long")]);
    }

    #[test]
    fn fields_of_a_newer_release_get_one_warning_per_resource() {
        let secret = |name: &str| {
            let object =
                json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "namespace": "n"}, "new": 1});
            (format!("/registry/secrets/n/{name}"), object.to_string().into_bytes())
        };
        // A Namespace in protobuf, with its name and one more field.
        let namespace = |name: u8, field: [u8; 3]| {
            let value = [&b"k8s\0\x12\x08\x0a\x03\x0a\x01"[..], &[name], &field].concat();
            (format!("/registry/namespaces/{}", char::from(name)), value)
        };
        let system = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "kube-system"}});
        let pairs = [
            (SYSTEM_NAMESPACE.to_owned(), system.to_string().into_bytes()),
            secret("a"),
            secret("b"),
            // Old releases wrote empty strings for fields that have since been removed.
            namespace(b'a', *b"\x82\x01\x00"),
            namespace(b'b', *b"\x80\x01\x00"),
        ];
        let pairs = pairs.map(|(key, value)| KeyValue { key: key.into(), value: value.into(), ..KeyValue::default() });
        let contents = Contents { pairs: pairs.into(), ..Contents::default() };
        assert_eq!(
            convert(contents, None, &[]).unwrap().warnings,
            [
                "namespaces: dropped unknown fields (objects: 1); example: /registry/namespaces/b: \
                 unknown field 16 of io.k8s.api.core.v1.Namespace",
                "secrets: dropped unknown fields (objects: 2); example: /registry/secrets/n/a: unknown field \"new\"",
            ]
        );
    }

    /// Returns the stored form of an object, as text.
    fn stored(converter: &mut Converter<'_>, key: &str, object: &Value) -> Result<String> {
        let pair = KeyValue { key: key.to_owned().into(), value: object.to_string().into(), ..KeyValue::default() };
        Ok(String::from_utf8_lossy(&converter.convert(&pair)?.value).into_owned())
    }

    #[test]
    fn the_metadata_of_a_custom_object_must_be_valid() {
        // kube-apiserver accepts this time.
        let metadata = json!({"name": "a", "managedFields": [{"time": "9999-12-31T23:59:59Z"}]});
        let mut converter = Converter::new(None);
        converter.define(&json!({"spec": {"group": "g.io", "names": {"plural": "things", "kind": "Thing"}}})).unwrap();
        let error = stored(&mut converter, "/registry/g.io/things/a", &json!({"metadata": metadata})).unwrap_err();
        assert!(error.is::<BeyondLimit>() && error.to_string().starts_with("invalid metadata"), "{error:#}");
    }

    #[test]
    fn the_conditions_of_a_service_get_a_time() {
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "a", "namespace": "n"},
            "status": {"conditions": [{"type": "A", "status": "True"}]}});
        let stored = stored(&mut Converter::new(None), "/registry/services/specs/n/a", &service).unwrap();
        assert!(stored.contains(r#""lastTransitionTime":"1970-01-01T00:00:00Z""#), "{stored}");
    }
}
