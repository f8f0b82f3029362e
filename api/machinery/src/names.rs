//! Validates names: DNS labels and subdomains, qualified names, label values, path segments and keys of config maps.
//!
//! Each `is_*` function returns the error messages, none for a valid value. The messages, with their regular expressions,
//! are those of `k8s.io/apimachinery/pkg/api/validate/content` and `pkg/util/validation`. The checks are written without
//! regular expressions because they run for every label of every object.

mod dns;
mod generate;
mod other;
mod qualified;

pub use dns::{
    SUBDOMAIN_BYTES_MAX, is_dns1035_label, is_dns1123_label, is_dns1123_subdomain, is_wildcard_dns1123_subdomain,
    name_is_dns_label, name_is_dns_subdomain, name_is_dns1035_label,
};
pub use generate::{generate, safe_character, suffix};
pub use other::{
    empty_error, inclusive_range_error, is_config_map_key, is_env_var_name, is_http_header_name, is_in_range,
    is_path_segment_name, is_percent, is_port_name, is_port_number, is_relaxed_env_var_name, max_bytes_error,
    max_length_error, name_is_path_segment,
};
pub use qualified::{is_label_value, is_qualified_name};

/// Longest name of a CSI or DRA driver.
pub const DRIVER_NAME_BYTES_MAX: usize = 63;
/// Longest ID that a CSI driver can give to a node.
pub const CSI_NODE_ID_BYTES_MAX: usize = 256;

/// Error messages about a value; empty if it is valid.
pub type Problems = Vec<String>;

/// Checks a name. The flag is true if the name is only a prefix (a `generateName`).
pub type NameCheck = fn(&str, bool) -> Problems;

/// An error message with a regular expression and examples, formatted as in apimachinery.
pub fn regex_error(message: &str, regex: &str, examples: &[&str]) -> String {
    if examples.is_empty() {
        return format!("{message} (regex used for validation is '{regex}')");
    }
    let examples: Vec<String> = examples.iter().map(|example| format!("'{example}', ")).collect();
    format!("{message} (e.g. {}regex used for validation is '{regex}')", examples.join(" or "))
}

/// Replaces a dash at the end of a generateName, where it is allowed because a suffix follows.
fn mask_trailing_dash(name: &str) -> String {
    match name.strip_suffix('-') {
        Some(rest) if !rest.is_empty() => format!("{rest}a"),
        _ => name.to_string(),
    }
}

/// Checks the name of a kind.
pub fn is_kind(kind: &str) -> Problems {
    match is_dns1035_label(&kind.to_ascii_lowercase()) {
        problems if problems.is_empty() => problems,
        problems => vec![format!("may have mixed case, but should otherwise match: {}", problems.join(","))],
    }
}

#[cfg(test)]
mod tests;
