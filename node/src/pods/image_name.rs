//! Validates image names with the grammar of the distribution project's references. Pure.

/// Longest name including the registry, without tag and digest.
const NAME_BYTES_MAX: usize = 255;
/// Longest tag.
const TAG_BYTES_MAX: usize = 128;
/// Minimum number of digits of a digest.
const DIGEST_DIGITS_MIN: usize = 32;
/// Longest digest: `sha512:` and 128 digits.
const DIGEST_BYTES_MAX: usize = 135;
const INVALID: &str = "invalid reference format";

/// Checks that `image` has the form `[REGISTRY/]REPOSITORY[:TAG][@DIGEST]`.
///
/// # Errors
/// The name is invalid. The message is that of the distribution project's parser.
pub(crate) fn check(image: &str) -> Result<(), String> {
    let (name, digest) = match image.split_once('@') {
        Some((name, digest)) => (name, Some(digest)),
        None => (image, None),
    };
    let path = match name.split_once('/') {
        Some((first, rest)) if first.contains(['.', ':']) || first == "localhost" || has_upper(first) => {
            if !is_registry(first) {
                return Err(INVALID.to_owned());
            }
            rest.to_owned()
        }
        Some(_) => name.to_owned(),
        None => format!("library/{name}"),
    };
    let (repository, tag) = match path.split_once(':') {
        Some((repository, tag)) => (repository, Some(tag)),
        None => (path.as_str(), None),
    };
    if name.len() - tag.map_or(0, |tag| tag.len() + 1) > NAME_BYTES_MAX {
        return Err(format!("repository name must not be more than {NAME_BYTES_MAX} characters"));
    }
    if has_upper(repository) {
        return Err(format!("{INVALID}: repository name ({repository}) must be lowercase"));
    }
    let is_good = repository.split('/').all(is_component) && tag.is_none_or(is_tag) && digest.is_none_or(is_digest);
    if is_good { Ok(()) } else { Err(INVALID.to_owned()) }
}

fn has_upper(text: &str) -> bool {
    text.bytes().any(|byte| byte.is_ascii_uppercase())
}

fn is_registry(text: &str) -> bool {
    let (host, port) = text.rsplit_once(':').filter(|_| !text.ends_with(']')).unwrap_or((text, "0"));
    let address = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let is_ipv6 = address.is_some_and(|address| address.parse::<std::net::Ipv6Addr>().is_ok());
    let is_part = |part: &str| {
        part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            && !part.is_empty()
            && !part.starts_with('-')
            && !part.ends_with('-')
    };
    (is_ipv6 || host.split('.').all(is_part)) && !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit())
}

/// True for lower-case letters and digits that are separated by one dot, one or two underscores, or dashes.
fn is_component(text: &str) -> bool {
    let is_word = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = text.as_bytes();
    let ends = bytes.first().copied().is_some_and(is_word) && bytes.last().copied().is_some_and(is_word);
    let separators = text.split(|c: char| c.is_ascii_lowercase() || c.is_ascii_digit());
    ends && separators
        .into_iter()
        .all(|one| matches!(one, "" | "." | "_" | "__") || one.bytes().all(|byte| byte == b'-'))
}

fn is_tag(text: &str) -> bool {
    let is_word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    let first = text.bytes().next().is_some_and(is_word);
    first && text.len() <= TAG_BYTES_MAX && text.bytes().all(|byte| is_word(byte) || byte == b'.' || byte == b'-')
}

fn is_digest(text: &str) -> bool {
    let Some((algorithm, digits)) = text.split_once(':') else { return false };
    text.len() <= DIGEST_BYTES_MAX
        && algorithm.starts_with(|c: char| c.is_ascii_alphabetic())
        && algorithm.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+._-".contains(&byte))
        && digits.len() >= DIGEST_DIGITS_MIN
        && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_image_names_are_rejected() {
        let digest = format!("web@sha256:{}", "a".repeat(64));
        for good in [
            "web",
            "web:1.2-x_y",
            "a/b__c/d-e",
            "registry.test:5000/a/b:1",
            "localhost/a",
            "[fd00::1]:5000/a:1",
            "[::1]/a",
            digest.as_str(),
        ] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        for bad in [
            "",
            ":1",
            "web:",
            "web:-1",
            "a//b",
            "a_/b",
            "a..b",
            "-a",
            "web@sha256:12",
            "we b",
            "bad-.test/a",
            "[::x]/a",
        ] {
            assert_eq!(check(bad), Err(INVALID.to_owned()), "{bad}");
        }
        let long = "repository name must not be more than 255 characters";
        assert_eq!(check(&format!("{}:1", "a".repeat(256))), Err(long.to_owned()));
        assert_eq!(check(&format!("{}:{}", "a".repeat(255), "1".repeat(128))), Ok(()));
        let upper = "invalid reference format: repository name (library/Web) must be lowercase";
        assert_eq!(check("Web:1"), Err(upper.to_owned()));
    }

    #[test]
    fn the_length_of_a_digest_is_limited() {
        let digits = "a".repeat(128);
        assert_eq!(check(&format!("web@sha512:{digits}")), Ok(()));
        assert!(check(&format!("web@sha512:{digits}a")).is_err());
        assert!(check(&format!("web@{digits}:{digits}")).is_err());
    }
}
