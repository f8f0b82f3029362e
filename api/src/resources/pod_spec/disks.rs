//! Validation of the types of storage that pods and PersistentVolumes have in common.

use crate::resources::check;
use crate::resources::pod_spec::volume_files::required;
use crate::resources::value::{flag, has, int, list, pairs, text};
use api_machinery::field::{Error, ErrorList, Path};
use serde_json::Value;

/// Maximum length of a Quobyte tenant.
const TENANT_BYTES_MAX: usize = 64;
/// Maximum length of a volume's name and its iSCSI portal together.
const ISCSI_NAME_BYTES_MAX: usize = 64;

pub(crate) fn validate_host_path(source: &Value, path: &Path, errors: &mut ErrorList) {
    let target = text(source, "path");
    if target.is_empty() {
        errors.push(Error::required(&path.child("path"), ""));
        return;
    }
    check::no_backsteps(target, &path.child("path"), errors);
    let kinds = ["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];
    check::one_of(text(source, "type"), &kinds, &path.child("type"), errors);
}

/// A disk of a cloud provider. `id` is the field with its name.
pub(crate) fn validate_cloud_disk(source: &Value, id: &'static str, path: &Path, errors: &mut ErrorList) {
    required(source, &[id], path, errors);
    let partition = int(source, "partition").unwrap_or(0);
    if !(0..=255).contains(&partition) {
        let text = "must be between 1 and 255, inclusive";
        errors.push(Error::invalid(&path.child("partition"), partition, text));
    }
}

pub(crate) fn validate_flex(source: &Value, path: &Path, errors: &mut ErrorList) {
    required(source, &["driver"], path, errors);
    for (key, _) in pairs(source, "options") {
        let namespace = format!(".{}", key.split('/').next().unwrap_or(key).to_ascii_lowercase());
        if namespace.ends_with(".kubernetes.io") || namespace.ends_with(".k8s.io") {
            let text = "kubernetes.io and k8s.io namespaces are reserved";
            errors.push(Error::invalid(&path.child("options").key(key), key, text));
        }
    }
}

pub(crate) fn validate_nfs(source: &Value, path: &Path, errors: &mut ErrorList) {
    required(source, &["server", "path"], path, errors);
    let target = text(source, "path");
    if !target.starts_with('/') {
        errors.push(Error::invalid(&path.child("path"), target, "must be an absolute path"));
    }
}

/// An iSCSI volume. `unknown` is the message for a name of an unknown type, which differs for pods.
pub(crate) fn validate_iscsi(source: &Value, unknown: &str, path: &Path, errors: &mut ErrorList) {
    required(source, &["targetPortal", "iqn"], path, errors);
    let check_name = |name: &str, path: &Path, errors: &mut ErrorList| {
        if !["iqn", "eui", "naa"].iter().any(|prefix| name.starts_with(prefix)) {
            errors.push(Error::invalid(path, name, unknown));
        } else if !is_iscsi_name(name) {
            errors.push(Error::invalid(path, name, "must be valid format"));
        }
    };
    let name = text(source, "iqn");
    if !name.is_empty() {
        check_name(name, &path.child("iqn"), errors);
    }
    validate_lun(int(source, "lun").unwrap_or(0), path, errors);
    let authenticates = flag(source, "chapAuthDiscovery") || flag(source, "chapAuthSession");
    if authenticates && !has(source, "secretRef") {
        errors.push(Error::required(&path.child("secretRef"), ""));
    }
    if let Some(initiator) = source["initiatorName"].as_str() {
        check_name(initiator, &path.child("initiatorname"), errors);
    }
}

/// The message for an iSCSI volume with an initiator, if its name and its portal are too long together.
pub(crate) fn iscsi_length_problem(source: &Value, name: &str) -> Option<&'static str> {
    let is_too_long = name.len() + 1 + text(source, "targetPortal").len() > ISCSI_NAME_BYTES_MAX;
    (is_too_long && has(source, "initiatorName")).then_some(
        "Total length of <volume name>:<iscsi.targetPortal> must be under 64 characters if iscsi.initiatorName is specified.",
    )
}

/// True for a complete iSCSI name, as `iqn.2026-01.org.example:disk`, `eui.` with 16 characters or `naa.` with 32.
fn is_iscsi_name(name: &str) -> bool {
    let (kind, rest) = name.split_at_checked(4).unwrap_or((name, ""));
    let is_plain = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    match &kind[..kind.len().min(3)] {
        "eui" => rest.len() == 16 && is_plain(rest),
        "naa" => rest.len() == 32 && is_plain(rest),
        _ => {
            let Some((date, rest)) = rest.split_once('.').filter(|_| kind == "iqn.") else { return false };
            let is_date = date.len() == 7
                && date
                    .bytes()
                    .enumerate()
                    .all(|(at, byte)| if at == 4 { byte == b'-' } else { byte.is_ascii_digit() });
            let Some((authority, disk)) = rest.split_once(':') else { return false };
            let mut characters = authority.bytes();
            let is_domain = characters.all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.'));
            let is_disk = !disk.contains([',', ';', '*', '&', '$', '|', ' ', '\t', '\n', '\r', '\x0c']);
            is_date && is_domain && is_disk && !authority.is_empty() && !disk.is_empty()
        }
    }
}

fn validate_lun(lun: i64, path: &Path, errors: &mut ErrorList) {
    if !(0..=255).contains(&lun) {
        errors.push(Error::invalid(&path.child("lun"), lun, "must be between 0 and 255, inclusive"));
    }
}

pub(crate) fn validate_fibre_channel(source: &Value, path: &Path, errors: &mut ErrorList) {
    let (targets, targets_path) = (list(source, "targetWWNs"), path.child("targetWWNs"));
    match (targets.is_empty(), list(source, "wwids").is_empty()) {
        (true, true) => {
            let text = "must specify either targetWWNs or wwids, but not both";
            errors.push(Error::required(&targets_path, text));
        }
        (false, false) => {
            let text = "targetWWNs and wwids can not be specified simultaneously";
            errors.push(Error::invalid(&targets_path, targets.to_vec(), text));
        }
        _ => {}
    }
    match int(source, "lun") {
        _ if targets.is_empty() => {}
        None => errors.push(Error::required(&path.child("lun"), "lun is required if targetWWNs is specified")),
        Some(lun) => validate_lun(lun, path, errors),
    }
}

pub(crate) fn validate_flocker(source: &Value, path: &Path, errors: &mut ErrorList) {
    let (name, id) = (text(source, "datasetName"), text(source, "datasetUUID"));
    if name.is_empty() && id.is_empty() {
        errors.push(Error::required(path, "one of datasetName and datasetUUID is required"));
    }
    if !name.is_empty() && !id.is_empty() {
        let text = "datasetName and datasetUUID can not be specified simultaneously";
        errors.push(Error::invalid(path, "resource", text));
    }
    if name.contains('/') {
        errors.push(Error::invalid(&path.child("datasetName"), name, "must not contain '/'"));
    }
}

pub(crate) fn validate_quobyte(source: &Value, path: &Path, errors: &mut ErrorList) {
    const ADDRESSES: &str = "must be a host:port pair or multiple pairs separated by commas";
    let (registry, registry_path) = (text(source, "registry"), path.child("registry"));
    if registry.is_empty() {
        errors.push(Error::required(&registry_path, ADDRESSES));
    } else if text(source, "tenant").len() > TENANT_BYTES_MAX {
        let text = "must be a UUID and may not exceed a length of 64 characters";
        errors.push(Error::required(&path.child("tenant"), text));
    } else if !registry.split(',').all(is_address) {
        errors.push(Error::invalid(&registry_path, registry, ADDRESSES));
    }
    required(source, &["volume"], path, errors);
}

/// True for a host and a port; an IPv6 address is in brackets.
fn is_address(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        let bracketed = host.starts_with('[') && host.ends_with(']');
        (bracketed || !host.contains([':', '[', ']'])) && !port.contains(['[', ']'])
    })
}

pub(crate) fn validate_azure_disk(source: &Value, path: &Path, errors: &mut ErrorList) {
    required(source, &["diskName", "diskURI"], path, errors);
    for (key, allowed) in
        [("cachingMode", ["None", "ReadOnly", "ReadWrite"]), ("kind", ["Dedicated", "Managed", "Shared"])]
    {
        if has(source, key) {
            check::one_of(text(source, key), &allowed, &path.child(key), errors);
        }
    }
    let (kind, address) = (source["kind"].as_str(), text(source, "diskURI"));
    let (prefix, example) = match kind {
        None => return,
        Some("Managed") => (
            "/subscriptions/",
            "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}",
        ),
        Some(_) => ("https://", "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd"),
    };
    if !address.starts_with(prefix) {
        errors.push(Error::not_supported(&path.child("diskURI"), address, &[example]));
    }
}

pub(crate) fn validate_storage_os(source: &Value, path: &Path, errors: &mut ErrorList) {
    required(source, &["volumeName"], path, errors);
    for key in ["volumeName", "volumeNamespace"] {
        if !text(source, key).is_empty() {
            check::dns_label(text(source, key), &path.child(key), errors);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::messages;
    use serde_json::json;

    fn errors_of(check: fn(&Value, &Path, &mut ErrorList), source: Value) -> String {
        let mut errors = ErrorList::new();
        check(&source, &Path::root("s"), &mut errors);
        messages(errors).join("; ")
    }

    // proves: AM-33
    #[test]
    fn iscsi_names_have_one_of_three_formats() {
        let of = |name: &str| {
            let source = json!({"targetPortal": "10.0.0.1", "iqn": name});
            errors_of(|source, path, errors| validate_iscsi(source, "unknown", path, errors), source)
        };
        let wrong = |name: &str| format!("s.iqn: Invalid value: \"{name}\": must be valid format");
        for name in ["iqn.2026-01.org.example:disk:1", "eui.0123456789abcdef", "naa.62004567BA64678D0123456789ABCDEF"] {
            assert_eq!(of(name), "", "{name}");
        }
        for name in ["iqn", "iqn.2026-1.org:disk", "iqn.2026-01.org", "iqn.2026-01.org:a b", "eui.123"] {
            assert_eq!(of(name), wrong(name));
        }
        assert_eq!(of("disk"), "s.iqn: Invalid value: \"disk\": unknown");
        let guarded = json!({"targetPortal": "a", "iqn": "eui.0123456789abcdef", "lun": 256, "chapAuthSession": true});
        assert_eq!(
            errors_of(|source, path, errors| validate_iscsi(source, "", path, errors), guarded),
            "s.lun: Invalid value: 256: must be between 0 and 255, inclusive; s.secretRef: Required value"
        );
    }

    // proves: AM-33
    #[test]
    fn each_type_of_storage_has_its_own_rules() {
        type Case = (fn(&Value, &Path, &mut ErrorList), Value, &'static str);
        let cases: [Case; 8] = [
            (
                validate_fibre_channel,
                json!({"targetWWNs": ["a"]}),
                "s.lun: Required value: lun is required if targetWWNs is specified",
            ),
            (validate_fibre_channel, json!({"wwids": ["a"]}), ""),
            (validate_flocker, json!({}), "s: Required value: one of datasetName and datasetUUID is required"),
            (
                validate_quobyte,
                json!({"registry": "host", "volume": "v"}),
                "s.registry: Invalid value: \"host\": must be a host:port pair or multiple pairs separated by commas",
            ),
            (validate_quobyte, json!({"registry": "host:1,[::1]:2", "volume": "v"}), ""),
            (
                validate_azure_disk,
                json!({"diskName": "a", "diskURI": "b", "kind": "Shared"}),
                "s.diskURI: Unsupported value: \"b\": supported values: \
                 \"https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd\"",
            ),
            (
                validate_storage_os,
                json!({"volumeName": "v", "volumeNamespace": "a.b"}),
                "s.volumeNamespace: Invalid value: \"a.b\": must not contain dots",
            ),
            (
                validate_flex,
                json!({"driver": "d", "options": {"a.k8s.io/b": "c"}}),
                "s.options[a.k8s.io/b]: Invalid value: \"a.k8s.io/b\": kubernetes.io and k8s.io namespaces are reserved",
            ),
        ];
        for (check, source, want) in cases {
            assert_eq!(errors_of(check, source), want);
        }
    }
}
