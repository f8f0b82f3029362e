//! Validates path segments, keys, ports and environment variables; and messages that several checks share.

use super::{Problems, regex_error};

const CONFIG_MAP_KEY_BYTES_MAX: usize = 253;
const PORT_NAME_BYTES_MAX: usize = 15;

/// The message for a name or data key that is too long. As in apimachinery, it reads "characters" although bytes are
/// counted.
pub fn max_length_error(bytes_max: usize) -> String {
    format!("must be no more than {bytes_max} characters")
}

/// The message for a label value, or the name part of a label key, that is too long.
pub fn max_bytes_error(bytes_max: usize) -> String {
    format!("must be no more than {bytes_max} bytes")
}

/// The message for an empty string.
pub fn empty_error() -> &'static str {
    "must be non-empty"
}

/// The message for a number out of range.
pub fn inclusive_range_error(low: i64, high: i64) -> String {
    format!("must be between {low} and {high}, inclusive")
}

/// Checks that a name can be one segment of a URL path, as required for RBAC objects and others.
pub fn is_path_segment_name(name: &str) -> Problems {
    if name == "." || name == ".." {
        return vec![format!("may not be '{name}'")];
    }
    path_segment_prefix(name)
}

/// [`NameCheck`](super::NameCheck) of the RBAC kinds.
pub fn name_is_path_segment(name: &str, prefix: bool) -> Problems {
    if prefix { path_segment_prefix(name) } else { is_path_segment_name(name) }
}

fn path_segment_prefix(name: &str) -> Problems {
    ["/", "%"].iter().filter(|part| name.contains(**part)).map(|part| format!("may not contain '{part}'")).collect()
}

/// Checks a key of a ConfigMap or Secret.
pub fn is_config_map_key(value: &str) -> Problems {
    let mut problems = Problems::new();
    if value.len() > CONFIG_MAP_KEY_BYTES_MAX {
        problems.push(max_length_error(CONFIG_MAP_KEY_BYTES_MAX));
    }
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    if value.is_empty() || !value.bytes().all(allowed) {
        problems.push(regex_error(
            "a valid config key must consist of alphanumeric characters, '-', '_' or '.'",
            "[-._a-zA-Z0-9]+",
            &["key.name", "KEY_NAME", "key-name"],
        ));
    }
    problems.extend(no_parent_directory(value));
    problems
}

/// Checks the name of an environment variable by the strict rule.
pub fn is_env_var_name(value: &str) -> Problems {
    let mut problems = Problems::new();
    let first = |byte: u8| byte.is_ascii_alphabetic() || matches!(byte, b'-' | b'.' | b'_');
    let valid =
        value.bytes().next().is_some_and(first) && value.bytes().all(|byte| first(byte) || byte.is_ascii_digit());
    if !valid {
        problems.push(regex_error(
            "a valid environment variable name must consist of alphabetic characters, digits, '_', '-', or '.', and \
             must not start with a digit",
            "[-._a-zA-Z][-._a-zA-Z0-9]*",
            &["my.env-name", "MY_ENV.NAME", "MyEnvName1"],
        ));
    }
    problems.extend(no_parent_directory(value));
    problems
}

/// Checks the name of an environment variable by the rule since Kubernetes 1.32: printable ASCII without `=`.
pub fn is_relaxed_env_var_name(value: &str) -> Problems {
    let mut problems = Problems::new();
    if value.is_empty() {
        problems.push(format!("environment variable name {}", empty_error()));
    }
    if value.bytes().any(|byte| !(0x20..0x7f).contains(&byte) || byte == b'=') {
        problems.push(
            "a valid environment variable name must consist only of printable ASCII characters other than '='".into(),
        );
    }
    problems
}

pub fn is_port_number(port: i64) -> Problems {
    is_in_range(port, 1, 65535)
}

/// Checks that a number is within bounds (inclusive).
pub fn is_in_range(value: i64, low: i64, high: i64) -> Problems {
    if (low..=high).contains(&value) { Problems::new() } else { vec![inclusive_range_error(low, high)] }
}

/// Checks an IANA service name, as used for container ports.
pub fn is_port_name(port: &str) -> Problems {
    let mut problems = Problems::new();
    let bytes = port.as_bytes();
    if port.len() > PORT_NAME_BYTES_MAX {
        problems.push(max_length_error(PORT_NAME_BYTES_MAX));
    }
    let allowed = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || *byte == b'-';
    if bytes.is_empty() || !bytes.iter().all(allowed) {
        problems.push("must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)".into());
    }
    if !bytes.iter().any(u8::is_ascii_lowercase) {
        problems.push("must contain at least one letter (a-z)".into());
    }
    if port.contains("--") {
        problems.push("must not contain consecutive hyphens".into());
    }
    if bytes.first() == Some(&b'-') || bytes.last() == Some(&b'-') {
        problems.push("must not begin or end with a hyphen".into());
    }
    problems
}

/// Checks that a value consists of digits and a percent sign.
pub fn is_percent(value: &str) -> Problems {
    let digits = value.strip_suffix('%').unwrap_or_default();
    if !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Problems::new();
    }
    vec![regex_error(
        "a valid percent string must be a numeric string followed by an ending '%'",
        "[0-9]+%",
        &["1%", "93%"],
    )]
}

/// Checks the name of a header of an HTTP probe.
pub fn is_http_header_name(value: &str) -> Problems {
    if !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
        return Problems::new();
    }
    vec![regex_error(
        "a valid HTTP header must consist of alphanumeric characters or '-'",
        "[-A-Za-z0-9]+",
        &["X-Header-Name"],
    )]
}

fn no_parent_directory(value: &str) -> Option<String> {
    match value {
        "." => Some("must not be '.'".into()),
        ".." => Some("must not be '..'".into()),
        _ if value.starts_with("..") => Some("must not start with '..'".into()),
        _ => None,
    }
}
