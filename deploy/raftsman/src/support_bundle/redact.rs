//! Removes credentials from texts. Logs and events can quote them, for example in the error of a webhook or of a probe.

mod continuation;

use continuation::Continuations;
use regex::{Captures, Regex};

const REDACTED: &str = "[redacted]";

/// The groups of each pattern are kept, and the rest of the match is removed.
const PATTERNS: [&str; 14] = [
    // A private key, also with headers or with a prefix in each line. If its END line is missing, the match ends with the base64.
    concat!(
        r"(-----BEGIN [A-Z0-9 ]*PRIVATE KEY(?: BLOCK)?-----)",
        r"(?:(?:-{0,4}[^-])*-----END [A-Z0-9 ]*PRIVATE KEY(?: BLOCK)?-----|(?:[A-Za-z0-9+/=\s]|\\+[nrt])*)"
    ),
    // A string of several lines in TOML.
    r#"(?is)((?:token|password|passwd|secret|api[_-]?key) ?= ?)(?:""".*?(?:"""|\[cut\])|'{3}.*?(?:'{3}|\[cut\]))"#,
    // A JSON Web Token, such as that of a service account.
    r"()eyJ[A-Za-z0-9_-]{8,}\.[A-Za-z0-9_.-]+",
    // A bootstrap token. Its id is public.
    r"([a-z0-9]{6}\.)[a-z0-9]{16}(?-u:\b)",
    // The token of a new server.
    r"()[0-9a-f]{32}\.[0-9a-f]{64}",
    // User and password in a URL.
    r#"(://)[^/\s"]+@"#,
    // An Authorization header.
    r"((?:[Bb]earer|Basic) )[A-Za-z0-9._~+/=-]{8,}",
    // The quoted value of a key that is named like a credential. It can have spaces and tabs.
    r#"(?i)((?:token|password|passwd|secret|api[_-]?key)(?: ?= ?|\\?": ?)\\?")(?:[^\r\n"\\]|\\+t)+"#,
    // A flag, parameter or JSON field that is named like a credential.
    r#"(?i)((?:token|password|passwd|secret|api[_-]?key)(?: ?= ?\\?"?|\\?": ?\\?"))[^\s"\\&]+"#,
    // An unquoted key of YAML at the start of a line, a string or an entry. Its value can have spaces.
    r#"(?im)((?:^|\\[nt]|[{,"])[ \t-]*[a-z0-9_.-]*(?:token|password|passwd|secret|api[_-]?key): +(?:\\?")?)(?:[^\r\n"\\]|\\+t)+"#,
    // Such a key within a line. `token:` and `secret:` alone are left out, because the cause of an error often follows them.
    r#"(?i)((?:[a-z_-]token|password|passwd|[a-z_-]secret|api[_-]?key): +(?:\\?")?)[^\s"\\]+"#,
    // These two keys, if only one word follows in the line.
    r#"(?im)((?:token|secret): +)(?:"[^"\n]*"|(?:[^\s"\\]|\\+t)+)($|\\n)"#,
    // The rest of a removed word after an escaped tab. It can also be another key, so the patterns above come first.
    r#"()\[redacted\](?:\\+t[^\s"\\]*)+"#,
    // The last word of a log line that `daemon::logs` has cut. The patterns above may not recognize a part of a credential.
    r#"()(?:[^\s"\\\]]|\\.)+(\[cut\])"#,
];
/// At least 32 bytes in base64: an encryption key, a key in a kubeconfig, or one line of a PEM file.
const BASE64: &str = r"[A-Za-z0-9+/]{43,}={0,2}";

pub(super) struct Redactor {
    continuations: Continuations,
    patterns: Vec<Regex>,
    base64: Regex,
}

impl Redactor {
    pub(super) fn new() -> Result<Self, regex::Error> {
        let patterns = PATTERNS.into_iter().map(Regex::new).collect::<Result<_, _>>()?;
        Ok(Self { continuations: Continuations::new()?, patterns, base64: Regex::new(BASE64)? })
    }

    pub(super) fn apply(&self, text: &str) -> String {
        let mut text = self.continuations.remove(text);
        for pattern in &self.patterns {
            text = pattern.replace_all(&text, format!("${{1}}{REDACTED}${{2}}")).into_owned();
        }
        let unless_readable = |found: &Captures| String::from(if is_encoded(&found[0]) { REDACTED } else { &found[0] });
        self.base64.replace_all(&text, unless_readable).into_owned()
    }
}

/// False for digests, ids of containers, long names and most paths, which consist of the same characters as base64.
fn is_encoded(word: &str) -> bool {
    word.bytes().any(|byte| byte.is_ascii_uppercase()) && word.bytes().any(|byte| byte.is_ascii_digit() || byte == b'=')
}

#[cfg(test)]
mod tests {
    use super::Redactor;

    #[test]
    fn credentials_are_removed() {
        let redactor = Redactor::new().unwrap();
        let of_server = format!("{}.{}", "a1".repeat(16), "b2".repeat(32));
        for (text, expected) in [
            (r#""-----BEGIN EC PRIVATE KEY-----\nMHcC\nAQ==\n""#, r#""-----BEGIN EC PRIVATE KEY-----[redacted]""#),
            ("got eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJhIn0.c2ln-_ here", "got [redacted] here"),
            ("abcdef.0123456789abcdef.0f0f", "abcdef.[redacted].0f0f"),
            (of_server.as_str(), "[redacted]"),
            (r"got token: abc\nnext", r"got token: [redacted]\nnext"),
            ("https://joe:p@ss@mirror.example/v2", "https://[redacted]mirror.example/v2"),
            ("Authorization: Bearer opaque-value", "Authorization: Bearer [redacted]"),
            ("GET /?access_token=abc&page=2", "GET /?access_token=[redacted]&page=2"),
            (r#"{"Password": "abc"}"#, r#"{"Password": "[redacted]"}"#),
            ("key: c2VjcmV0IGlzIHNlY3VyZSwgb3IgaXMgaXQ/IHllcyE=", "key: [redacted]"),
        ] {
            assert_eq!(redactor.apply(text), expected);
        }
    }

    #[test]
    fn values_of_unquoted_keys_are_removed() {
        let redactor = Redactor::new().unwrap();
        for (text, expected) in [
            ("user:\n  password: two words\n  name: joe", "user:\n  password: [redacted]\n  name: joe"),
            ("- token: 'abc' # old", "- token: [redacted]"),
            (r#""name: joe\nsecret: abc\nage: 3""#, r#""name: joe\nsecret: [redacted]\nage: 3""#),
            (r#"apiKey: "a b""#, r#"apiKey: "[redacted]""#),
            ("got clientSecret: abc from joe", "got clientSecret: [redacted] from joe"),
            ("10:00 raftsman[7]:   token: abc\nnext", "10:00 raftsman[7]:   token: [redacted]\nnext"),
            ("secretName: web\nsecret:\n  optional: true", "secretName: web\nsecret:\n  optional: true"),
        ] {
            assert_eq!(redactor.apply(text), expected);
        }
    }

    #[test]
    fn values_of_several_lines_are_removed() {
        let redactor = Redactor::new().unwrap();
        for (text, expected) in [
            (
                "- password: |\n    one\n\n    a: two\n  name: joe",
                "- password: [redacted]\n    [redacted]\n\n    [redacted]\n  name: joe",
            ),
            ("token: one\n  two\nnext", "token: [redacted]\n  [redacted]\nnext"),
            ("password:\n  one\nnext", "password:\n  [redacted]\nnext"),
            (
                "t r[7]: secret: >-\nt r[7]:   one\nt r[7]: next",
                "t r[7]: secret: [redacted]\nt r[7]:   [redacted]\nt r[7]: next",
            ),
            (
                r#"{"note":"password: |\n  one\n  \"two\"","count":1}"#,
                r#"{"note":"password: [redacted]\n  [redacted]\n  [redacted]","count":1}"#,
            ),
            ("password = \"\"\"\none\n\"\"\"\nnext", "password = [redacted]\nnext"),
            (
                "-----BEGIN RSA PRIVATE KEY-----\nt r[7]: Proc-Type: 4\nt r[7]: AQ==\nt r[7]: -----END RSA PRIVATE KEY-----\nnext",
                "-----BEGIN RSA PRIVATE KEY-----[redacted]\nnext",
            ),
            ("failed to get the token: no route\n  retrying", "failed to get the token: no route\n  retrying"),
        ] {
            assert_eq!(redactor.apply(text), expected);
        }
    }

    #[test]
    fn values_in_an_escaped_log_line_are_removed() {
        let redactor = Redactor::new().unwrap();
        for (text, expected) in [
            (
                r#"pod="a" secret: |\n  {"a": "one"}\n  two\nnext"#,
                r#"pod="a" secret: [redacted]\n  [redacted]\n  [redacted]\nnext"#,
            ),
            (r"got password: |\r\n  one\r\n\r\n  two", r"got password: [redacted]\n  [redacted]\n\n  [redacted]"),
            (r"got\n\tpassword: two words", r"got\n\tpassword: [redacted]"),
        ] {
            assert_eq!(redactor.apply(text), expected);
        }
    }

    #[test]
    fn credentials_at_the_end_of_a_cut_log_line_are_removed() {
        let redactor = Redactor::new().unwrap();
        for (text, expected) in [
            ("got https://joe:abc[cut]", "got [redacted][cut]"),
            (r#"{"a":"got \nabcdef.0123456789abcde[cut]"}"#, r#"{"a":"got [redacted][cut]"}"#),
            (r"password = '''\none two[cut]", "password = [redacted]"),
            (r"-----BEGIN PRIVATE KEY-----\nMHcC\nAQ[cut]", "-----BEGIN PRIVATE KEY-----[redacted][cut]"),
        ] {
            assert_eq!(redactor.apply(text), expected);
        }
    }

    #[test]
    fn ids_paths_and_messages_are_kept() {
        let redactor = Redactor::new().unwrap();
        let image = format!("example.com/web@sha256:{}", "0f".repeat(32));
        for text in [
            image.as_str(),
            "/var/lib/raftsman/node/containerd/state/tasks/default/rootfs",
            "failed to refresh the token: connection refused",
            r#"apiserver_request_total{resource="secrets"} 3"#,
        ] {
            assert_eq!(redactor.apply(text), text);
        }
    }

    #[test]
    fn an_escaped_tab_does_not_end_a_credential() {
        let redactor = Redactor::new().unwrap();
        for (text, expected) in [
            (r"got\npassword: one\ttwo three\nnext", r"got\npassword: [redacted]\nnext"),
            (r"got password: one\ttwo next", "got password: [redacted] next"),
            (r"got token=one\\ttwo next", "got token=[redacted] next"),
            (r"got token: one\ttwo", "got token: [redacted]"),
            (r#"{"password":"one\ttwo three","a":1}"#, r#"{"password":"[redacted]","a":1}"#),
            (r"got\n\ttoken: one\n\t\ttwo\n\tnext", r"got\n\ttoken: [redacted]\n\t\t[redacted]\n\tnext"),
            (r"-----BEGIN PRIVATE KEY-----\n\tMHcC\n\tAQ==", "-----BEGIN PRIVATE KEY-----[redacted]"),
        ] {
            assert_eq!(redactor.apply(text), expected);
        }
    }
}
