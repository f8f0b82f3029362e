//! etcd's configuration file: YAML with the names of the flags as keys.

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Map, Value, json};
use std::path::Path;

use super::etcd_flags::{Settings, current_name};

/// Sections of flags: name, prefix of the flags, and prefix of those that do not name the side in etcd's file.
const SECTIONS: [(&str, &str, &str); 3] = [
    ("client-transport-security", "", "client-cert-"),
    ("peer-transport-security", "peer-", "peer-cert-"),
    ("socket-options", "socket-", "socket-"),
];
/// Keys of these sections whose flags have the longer prefix.
const NAMES_IN_CERTIFICATES: [&str; 2] = ["allowed-cn", "allowed-hostname"];
/// Durations of the file are numbers of nanoseconds.
const DURATIONS: [&str; 5] = [
    "compact-hash-check-time",
    "corrupt-check-time",
    "grpc-keepalive-interval",
    "grpc-keepalive-timeout",
    "watch-progress-notify-interval",
];

/// Reads a file as settings by the name of their flag.
///
/// # Errors
/// It cannot be read, or is not a YAML mapping.
pub(super) fn read(path: &Path) -> Result<Settings> {
    let text = crate::files::read(path)?;
    parse(&text).with_context(|| format!("configuration file {}", path.display()))
}

fn parse(text: &str) -> Result<Settings> {
    let mut top: Map<String, Value> = serde_saphyr::from_str(text)?;
    let mut settings = Settings::new();
    for (section, prefix, certificate_prefix) in SECTIONS {
        match top.remove(section) {
            None | Some(Value::Null) => {}
            Some(Value::Object(keys)) => {
                for (key, value) in keys {
                    let lists_names = NAMES_IN_CERTIFICATES.contains(&key.as_str());
                    ensure!(!lists_names || value != json!([""]), "{section}.{key} has only an empty name");
                    let prefix = if lists_names { certificate_prefix } else { prefix };
                    add(&mut settings, format!("{prefix}{key}"), &value)?;
                }
            }
            Some(_) => bail!("{section} is not a mapping"),
        }
    }
    if let Some(discovery) = top.remove("discovery-config").filter(|section| !section.is_null()) {
        // These two turn discovery on. The rest is reported under the name of the section.
        add(&mut settings, "discovery-token".into(), &discovery["token"])?;
        add(&mut settings, "discovery-endpoints".into(), &discovery["client"]["endpoints"])?;
        settings.insert("discovery-config".into(), String::new());
    }
    for (key, value) in top {
        add(&mut settings, key, &value)?;
    }
    Ok(settings)
}

/// Adds a setting, unless it is empty. An empty retention is kept, because it turns compaction off.
fn add(settings: &mut Settings, name: String, value: &Value) -> Result<()> {
    let text = match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Bool(switch) => switch.to_string(),
        Value::Number(number) if DURATIONS.contains(&current_name(&name)) => format!("{number}ns"),
        Value::Number(number) => number.to_string(),
        Value::Array(values) => {
            let texts = values.iter().map(|value| value.as_str().map(str::to_owned));
            let Some(texts) = texts.collect::<Option<Vec<_>>>() else { bail!("{name} is not a list of strings") };
            texts.join(",")
        }
        Value::Object(_) => bail!("{name} is not a single value"),
    };
    if !text.is_empty() || name == "auto-compaction-retention" {
        settings.insert(name, text);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_the_names_of_flags_also_in_the_sections_about_tls() {
        let file = "
name: 'a'
data-dir:
heartbeat-interval: 100
watch-progress-notify-interval: 5000000000
log-outputs: [stderr]
client-transport-security:
  cert-file: server.crt
  client-cert-auth: true
  allowed-hostname: [one, two]
peer-transport-security:
  trusted-ca-file: ca.crt
  client-cert-auth: false
";
        let settings = parse(file).unwrap();
        let settings: Vec<_> = settings.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let expected = [
            ("cert-file", "server.crt"),
            ("client-cert-allowed-hostname", "one,two"),
            ("client-cert-auth", "true"),
            ("heartbeat-interval", "100"),
            ("log-outputs", "stderr"),
            ("name", "a"),
            ("peer-client-cert-auth", "false"),
            ("peer-trusted-ca-file", "ca.crt"),
            ("watch-progress-notify-interval", "5000000000ns"),
        ];
        assert_eq!(settings, expected);
        assert!(parse("- a\n").is_err());
        assert!(parse("client-transport-security: on\n").is_err());
    }

    #[test]
    fn an_empty_allowed_name_does_not_allow_all_certificates() {
        assert!(parse("peer-transport-security: {allowed-cn: ['']}").is_err());
    }
}
