//! Parses image references to determine the default pull policy.

/// Length of the ID of an image in hexadecimal digits.
const ID_DIGITS: usize = 64;

/// The default pull policy of an image: `Always` for the tag `latest` and for references with neither tag nor digest.
pub(crate) fn default_pull_policy(image: &str) -> &'static str {
    if tag(image) == "latest" && is_reference(image) { "Always" } else { "IfNotPresent" }
}

/// The tag of an image reference: `latest` if it has neither tag nor digest, empty if it has only a digest.
fn tag(image: &str) -> &str {
    let (name, digest) = match image.split_once('@') {
        Some((name, digest)) => (name, Some(digest)),
        None => (image, None),
    };
    let last = name.rsplit('/').next().unwrap_or(name);
    match (last.split_once(':'), digest) {
        (Some((_, tag)), _) => tag,
        (None, Some(_)) => "",
        (None, None) => "latest",
    }
}

/// True if the reference is valid. kube-apiserver ignores the tag of an invalid reference, such as one with upper case
/// letters in its path, or the ID of an image.
fn is_reference(image: &str) -> bool {
    if image.len() == ID_DIGITS && image.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return false;
    }
    let is_host = |part: &str| part == "localhost" || part.contains(|c: char| matches!(c, '.' | ':' | 'A'..='Z'));
    let name = image.split('@').next().unwrap_or(image);
    let (host, path) = match name.split_once('/') {
        Some((host, path)) if is_host(host) => (host, path),
        _ => ("", name),
    };
    let path = match path.rsplit_once(':') {
        Some((path, tag)) if !tag.contains('/') => path,
        _ => path,
    };
    let host_fits = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-:[]".contains(&byte));
    host_fits
        && path.split('/').all(|part| {
            let ends = |byte: Option<u8>| byte.is_some_and(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
            ends(part.bytes().next())
                && ends(part.bytes().next_back())
                && part.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"._-".contains(&byte))
        })
}

#[cfg(test)]
mod tests {
    use super::default_pull_policy;

    // proves: AM-33
    #[test]
    fn the_default_pull_policy_depends_on_the_tag() {
        for (image, want) in [
            ("nginx", "Always"),
            ("nginx:latest", "Always"),
            ("nginx:1.27", "IfNotPresent"),
            ("registry.example:5000/a/nginx", "Always"),
            ("registry.example:5000/a/nginx:v1", "IfNotPresent"),
            ("localhost/busybox:1", "IfNotPresent"),
            ("nginx@sha256:0123", "IfNotPresent"),
            ("nginx:latest@sha256:0123", "Always"),
            ("NotAReference", "IfNotPresent"),
            ("Registry/nginx", "Always"),
            ("0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef", "IfNotPresent"),
        ] {
            assert_eq!(default_pull_policy(image), want, "{image}");
        }
    }
}
