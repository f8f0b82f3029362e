//! Selects the credentials for an image from the pod's `imagePullSecrets`.

use super::ContainerSetup;
use crate::api_request::API_MAX;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::Api;
use node_cri::Credentials;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};
use std::collections::HashSet;

/// The registry of images whose name has none, and its other names in credentials.
const DEFAULT_REGISTRY: &str = "docker.io";
const DEFAULT_REGISTRY_KEYS: [&str; 2] = ["index.docker.io", "registry-1.docker.io"];

/// Maximum size of the credentials for one image. Each is tried until one succeeds, so a pod needs only a few short ones.
const CREDENTIALS_BYTES_MAX: usize = 1 << 20;
/// Maximum number of Secrets that are parsed at the same time; further ones wait. One can take 100 ms and 100 MB.
pub(super) const CONCURRENT_PARSES_MAX: usize = 2;

/// Registry credentials, and the UID of the Secret that contains them.
pub struct Login {
    pub credentials: Credentials,
    secret_uid: String,
}

impl Login {
    /// The two file names under which `PulledImages` records a pull. The first hashes the Secret's UID, so it still matches after a
    /// change of the Secret. The second hashes the credentials, so it matches copies of the Secret.
    pub(crate) fn grants(&self, image: &str) -> [String; 2] {
        let Credentials { username, password, identity_token, .. } = &self.credentials;
        let repository = repository(image);
        let secret = serde_json::json!([repository, self.secret_uid]);
        let contents = serde_json::json!([repository, username, password, identity_token]);
        // The dot distinguishes these files from those of namespaces, whose names have none.
        [secret, contents].map(|parts| format!("secret.{}", hex::encode(Sha256::digest(parts.to_string()))))
    }
}

impl ContainerSetup {
    /// Returns the credentials to try one after another, and the names of the secrets that are missing or could not be read.
    /// The kubelet also continues without those, since the image may not need them.
    ///
    /// # Errors
    /// The thread that parses a secret failed.
    pub async fn credentials(&self, pod: &Pod, image: &str) -> Result<(Vec<Login>, Vec<String>), kube::Error> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let api: Api<Secret> = Api::namespaced(self.client().clone(), namespace);
        let (mut matching, mut missing) = (Matching::new(image), Vec::new());
        let references = pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten());
        let mut seen = HashSet::new();
        // One limit for all requests, so that many secrets do not multiply the wait for an API server that does not respond.
        let mut time_left = API_MAX;
        // A pod can name thousands of secrets, also the same one again and again. Only one of them is in memory at a time.
        for reference in references.filter(|reference| seen.insert(reference.name.as_str())) {
            // The API allows empty names, which Helm charts often produce. The kubelet skips them.
            if reference.name.is_empty() {
                continue;
            }
            self.rates.wait(namespace, 1).await;
            let begun = tokio::time::Instant::now();
            let fetched = tokio::time::timeout(time_left, api.get_opt(&reference.name)).await;
            time_left = time_left.saturating_sub(begun.elapsed());
            let Ok(Ok(Some(mut secret))) = fetched else {
                let error = fetched.ok().and_then(Result::err);
                tracing::debug!(namespace, secret = reference.name, ?error, "failed to get an image pull secret");
                missing.push(reference.name.clone());
                continue;
            };
            // Decoded, they can take 30 MB for each waiting pod.
            secret.metadata.managed_fields = None;
            let slot = self.parsing_secrets.acquire(namespace).await;
            let parsed = tokio::task::spawn_blocking(move || {
                let _slot = slot;
                matching.add(&secret);
                matching
            });
            matching = parsed.await.map_err(|error| kube::Error::Service(error.into()))?;
        }
        Ok((matching.in_order(), missing))
    }
}

/// Selects the credentials for an image among entries like those of a secret, the most specific ones first.
pub(crate) fn select(image: &str, entries: impl IntoIterator<Item = (String, Value)>) -> Vec<Credentials> {
    let mut matching = Matching::new(image);
    matching.add_entries(entries, "");
    matching.in_order().into_iter().map(|login| login.credentials).collect()
}

/// The credentials that match an image.
struct Matching {
    repository: String,
    /// By their key in the secret.
    found: Vec<(String, Login)>,
    bytes: usize,
}

impl Matching {
    fn new(image: &str) -> Self {
        Self { repository: repository(image), found: Vec::new(), bytes: 0 }
    }

    /// Adds the matching credentials of a secret, up to [`CREDENTIALS_BYTES_MAX`] in total.
    fn add(&mut self, secret: &Secret) {
        self.add_entries(entries(secret), secret.metadata.uid.as_deref().unwrap_or_default());
    }

    fn add_entries(&mut self, entries: impl IntoIterator<Item = (String, Value)>, secret_uid: &str) {
        for (key, entry) in entries {
            let normalized = normalize_key(&key);
            let key = normalized.as_str();
            if matches_repository(key, &self.repository) {
                let credentials = read(key, &entry);
                let Credentials { username, password, identity_token, server } = &credentials;
                let texts = [key, username, password, identity_token, server, secret_uid];
                self.bytes += size_of::<(String, Login)>() + texts.iter().map(|text| text.len()).sum::<usize>();
                if self.bytes > CREDENTIALS_BYTES_MAX {
                    tracing::warn!(self.repository, "ignoring credentials: those for one image are too long together");
                    return;
                }
                self.found.push((key.to_owned(), Login { credentials, secret_uid: secret_uid.to_owned() }));
            }
        }
    }

    /// The credentials, the most specific ones first.
    fn in_order(mut self) -> Vec<Login> {
        self.found.sort_by(|one, other| other.0.cmp(&one.0));
        self.found.into_iter().map(|(_, login)| login).collect()
    }
}

/// Removes the scheme from the key of a credential, and the version of the registry's API from the beginning of its path. A final
/// slash stays in a path, so that `team/` does not match `team-other`.
fn normalize_key(key: &str) -> String {
    let key = key.trim_start_matches("https://").trim_start_matches("http://");
    let (host, path) = key.split_once('/').unwrap_or((key, ""));
    let (first, rest) = path.split_once('/').unwrap_or((path, ""));
    let path = if matches!(first, "v1" | "v2") { rest } else { path };
    if path.is_empty() { host.to_owned() } else { format!("{host}/{path}") }
}

/// Returns `REGISTRY/REPOSITORY` of an image, without tag and digest.
pub(crate) fn repository(image: &str) -> String {
    let name = image.split('@').next().unwrap_or(image);
    let is_host = |first: &str| first.contains(['.', ':']) || first.bytes().any(|byte| byte.is_ascii_uppercase());
    let (registry, repository) = match name.split_once('/') {
        Some(("index.docker.io", rest)) => (DEFAULT_REGISTRY, rest),
        Some((first, rest)) if is_host(first) || first == "localhost" => (first, rest),
        _ => (DEFAULT_REGISTRY, name),
    };
    let repository = repository.split(':').next().unwrap_or_default();
    let library = if registry == DEFAULT_REGISTRY && !repository.contains('/') { "library/" } else { "" };
    format!("{registry}/{library}{repository}")
}

/// True if the key of a credential matches a repository. Host names are compared label by label, where `*` matches any
/// part of a label; the ports have to be equal, and the path in the key has to be a prefix.
pub(crate) fn matches_repository(key: &str, repository: &str) -> bool {
    let (key_host, key_path) = key.split_once('/').unwrap_or((key, ""));
    let (host, path) = repository.split_once('/').unwrap_or((repository, ""));
    let is_default = host == DEFAULT_REGISTRY && DEFAULT_REGISTRY_KEYS.contains(&key_host);
    let mut names = host.split('.');
    let is_host = key_host.split('.').all(|pattern| names.next().is_some_and(|name| glob(pattern, name)))
        && names.next().is_none();
    let [key_port, port] = [key_host, host].map(|host| host.rsplit_once(':').map(|(_, port)| port));
    (is_default || is_host) && key_port == port && path.starts_with(key_path)
}

/// True if the pattern, in which `*` stands for any text, matches the whole text.
fn glob(pattern: &str, text: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let between = text.strip_prefix(first).and_then(|text| text.strip_suffix(last));
    let Some(mut left) = between else { return false };
    // The first occurrence of a part leaves the most text for the parts after it, so no other has to be tried.
    middle.split('*').all(|part| {
        let found = left.split_once(part);
        left = found.map_or("", |(_, after)| after);
        found.is_some()
    })
}

/// Returns the entries of a secret by registry. Both formats are supported: `.dockerconfigjson` and the older
/// `.dockercfg`. Like the kubelet, it ignores Secrets of other types.
fn entries(secret: &Secret) -> Vec<(String, Value)> {
    let data = secret.data.as_ref();
    // Nothing is copied: the parsed form of a secret with many tiny objects is a hundred times as large as its text.
    let read = |key: &str| -> Option<Map<String, Value>> { serde_json::from_slice(&data?.get(key)?.0).ok() };
    let auths = match secret.type_.as_deref() {
        Some("kubernetes.io/dockerconfigjson") => read(".dockerconfigjson").and_then(|mut all| all.remove("auths")),
        Some("kubernetes.io/dockercfg") => read(".dockercfg").map(Value::Object),
        _ => None,
    };
    if let Some(Value::Object(auths)) = auths { auths.into_iter().collect() } else { Vec::new() }
}

/// The field `auth` takes precedence, as in the kubelet. An empty entry stands for an anonymous pull.
fn read(server: &str, entry: &Value) -> Credentials {
    let text = |key: &str| entry[key].as_str().unwrap_or_default().to_owned();
    let (username, password) = decode_auth(&text("auth")).unwrap_or_else(|| (text("username"), text("password")));
    Credentials { username, password, identity_token: text("identitytoken"), server: server.to_owned() }
}

/// Decodes `USERNAME:PASSWORD` from base64. Like the kubelet, it accepts line breaks and missing padding.
fn decode_auth(encoded: &str) -> Option<(String, String)> {
    let mut padded = encoded.replace(['\r', '\n'], "");
    while !padded.len().is_multiple_of(4) {
        padded.push('=');
    }
    let ByteString(bytes) = serde_json::from_value::<ByteString>(Value::String(padded)).ok()?;
    let decoded = String::from_utf8(bytes).ok()?;
    let (username, password) = decoded.split_once(':')?;
    Some((username.to_owned(), password.trim_end_matches('\0').to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;
    use axum::body::Body;
    use axum::http::{Request, Response};
    use serde_json::json;
    use std::convert::Infallible;
    use std::path::Path;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    fn secret(auths: &Value) -> Secret {
        let config = ByteString(json!({ "auths": auths }).to_string().into_bytes());
        let type_ = Some("kubernetes.io/dockerconfigjson".to_owned());
        Secret { type_, data: Some([(".dockerconfigjson".to_owned(), config)].into()), ..Secret::default() }
    }

    fn matching(image: &str, secret: &Secret) -> Vec<Credentials> {
        let mut matching = Matching::new(image);
        matching.add(secret);
        matching.in_order().into_iter().map(|login| login.credentials).collect()
    }

    fn names(image: &str, auths: &Value) -> Vec<String> {
        matching(image, &secret(auths)).into_iter().map(|one| format!("{}:{}", one.username, one.password)).collect()
    }

    #[test]
    fn credentials_are_those_of_the_images_registry() {
        let auths = json!({
            "https://index.docker.io/v1/": {"username": "hub", "password": "1"},
            "registry.test": {"auth": "dXNlcjpwdzp4"},
            "registry.test/team": {"username": "team", "password": "2"},
            "*.cloud.test": {"username": "wild", "password": "3"},
            "local.test:5000": {"username": "port", "password": "4"},
        });
        assert_eq!(names("web:1", &auths), ["hub:1"]);
        assert_eq!(names("someone/web", &auths), ["hub:1"]);
        assert!(names("Someone/web", &auths).is_empty(), "a part with capital letters is a host");
        assert_eq!(names("registry.test/team/web@sha256:00", &auths), ["team:2", "user:pw:x"]);
        assert_eq!(names("registry.test/other/web", &auths), ["user:pw:x"]);
        assert_eq!(names("a.cloud.test/web", &auths), ["wild:3"]);
        assert_eq!(names("b.a.cloud.test/web", &auths), [] as [String; 0]);
        assert_eq!(names("local.test:5000/web:2", &auths), ["port:4"]);
        assert_eq!(names("local.test/web", &auths), [] as [String; 0]);
        assert!(matches_repository("local.*", "local.test/web") && !matches_repository("local.*", "local.test:1/web"));
    }

    #[test]
    fn the_api_version_is_removed_only_from_the_beginning_of_a_path() {
        for (key, image, is_used) in [
            ("registry.test/v2/team", "registry.test/team/web", true),
            ("https://registry.test/v1/team/", "registry.test/team/web", true),
            ("registry.test/v2/team", "registry.test/other/web", false),
            ("registry.test/v2/", "registry.test/web", true),
            ("registry.test/v2", "registry.test/web", true),
            ("registry.test/v2x", "registry.test/web", false),
            ("registry.test/team/v2", "registry.test/team/v2/web", true),
            ("registry.test/team/v2", "registry.test/team/web", false),
        ] {
            assert_eq!(names(image, &json!({key: {"username": "u"}})).len(), usize::from(is_used), "{key} {image}");
        }
    }

    #[test]
    fn a_final_slash_limits_a_key_to_the_repositories_below_it() {
        let auths = json!({"registry.test/team/": {"username": "u"}});
        assert_eq!(
            ["team/web", "team-other/web"].map(|path| names(&format!("registry.test/{path}"), &auths).len()),
            [1, 0]
        );
    }

    #[test]
    fn all_spellings_of_an_image_of_docker_hub_have_one_repository() {
        for image in ["web:1", "library/web", "docker.io/web", "index.docker.io/web:1", "index.docker.io/library/web"] {
            assert_eq!(repository(image), "docker.io/library/web", "{image}");
        }
    }

    #[test]
    fn entries_are_decoded_as_by_the_kubelet() {
        for (entry, wanted) in [
            (json!({"auth": "dXNlcjpwdw=="}), "user:pw"),
            (json!({"auth": "dXNlcjpwdw"}), "user:pw"),
            (json!({"auth": "dXNlcj\npwdw==\n"}), "user:pw"),
            (json!({"auth": "dXNlcjpwdw==", "username": "other"}), "user:pw"),
            (json!({"auth": "", "username": "u", "password": "p"}), "u:p"),
            (json!({"username": "", "password": ""}), ":"),
        ] {
            assert_eq!(names("registry.test/web", &json!({"registry.test": entry})), [wanted], "{entry}");
        }
    }

    #[test]
    fn a_pattern_with_many_stars_takes_linear_time() {
        let auths = json!({format!("{}b.test", "*a".repeat(30)): {"username": "u", "password": "p"}});
        assert_eq!(names(&format!("{}.test/web", "a".repeat(200)), &auths), [] as [String; 0]);
        assert_eq!(names(&format!("{}b.test/web", "a".repeat(200)), &auths), ["u:p"]);
        for (pattern, text, wanted) in [
            ("a", "a", true),
            ("a*a", "a", false),
            ("a*a", "aa", true),
            ("*", "", true),
            ("**b*", "abc", true),
            ("a*c*", "ab", false),
            ("a*b*c", "a-c-b-c", true),
            ("a*b*b", "ab", false),
        ] {
            assert_eq!(glob(pattern, text), wanted, "{pattern} {text}");
        }
    }

    #[test]
    fn the_older_format_of_a_secret_is_supported() {
        let config = ByteString(br#"{"registry.test": {"username": "u", "password": "p"}}"#.to_vec());
        let type_ = Some("kubernetes.io/dockercfg".to_owned());
        let secret = Secret { type_, data: Some([(".dockercfg".to_owned(), config)].into()), ..Secret::default() };
        assert_eq!(matching("registry.test/web", &secret)[0].username, "u");
    }

    #[tokio::test]
    async fn a_pull_secret_without_a_name_is_skipped() {
        let (options, real) = testing::options(Path::new("/r"));
        let api = testing::api::FakeApi::new([]);
        let setup = ContainerSetup::new(api.client(), Arc::new(options), real);
        let spec = json!({"imagePullSecrets": [{"name": ""}, {}], "containers": []});
        let pod: Pod = serde_json::from_value(json!({"metadata": {"namespace": "a"}, "spec": spec})).unwrap();
        let (credentials, missing) = setup.credentials(&pod, "registry.test/web").await.unwrap();
        assert_eq!((credentials.len(), missing.len()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_pull_secret_that_cannot_be_read_counts_as_missing() {
        let mut good = json!(secret(&json!({"registry.test": {"username": "u"}})));
        good["metadata"] = json!({"name": "good"});
        let bad = json!({"metadata": {"name": "bad"}, "data": "cannot be decoded"});
        let api = testing::api::FakeApi::new([("secrets", bad), ("secrets", good)]);
        let (options, real) = testing::options(Path::new("/r"));
        let setup = ContainerSetup::new(api.client(), Arc::new(options), real);
        let spec = json!({"imagePullSecrets": [{"name": "bad"}, {"name": "good"}], "containers": []});
        let pod: Pod = serde_json::from_value(json!({"metadata": {"namespace": "a"}, "spec": spec})).unwrap();
        let (credentials, missing) = setup.credentials(&pod, "registry.test/web").await.unwrap();
        assert_eq!((credentials.len(), missing), (1, vec!["bad".to_owned()]));

        api.hang();
        let limit = API_MAX * 3 / 2;
        let fetched = tokio::time::timeout(limit, setup.credentials(&pod, "registry.test/web")).await;
        assert_eq!(fetched.expect("all requests share one time limit").unwrap().1, ["bad", "good"]);
    }

    /// Without limits, a pod of a few kilobytes could make the agent keep gigabytes.
    #[tokio::test]
    async fn pull_secrets_that_a_pod_names_many_times_are_fetched_once_and_their_credentials_are_limited() {
        let auths = json!({"registry.test": {"username": "u", "password": "x".repeat(CREDENTIALS_BYTES_MAX / 3)}});
        let (secret, requests) = (serde_json::to_string(&secret(&auths)).unwrap(), Arc::new(AtomicUsize::new(0)));
        let counter = Arc::clone(&requests);
        let respond = move |_: Request<kube::client::Body>| {
            counter.fetch_add(1, Ordering::Relaxed);
            std::future::ready(Ok::<_, Infallible>(Response::new(Body::from(secret.clone()))))
        };
        let (options, real) = testing::options(Path::new("/r"));
        let client = kube::Client::new(tower::service_fn(respond), "default");
        let setup = ContainerSetup::new(client, Arc::new(options), real);
        let named: Vec<Value> = (0..1000).map(|number| json!({"name": format!("s{}", number % 5)})).collect();
        let pod = serde_json::from_value(json!({"spec": {"imagePullSecrets": named, "containers": []}})).unwrap();
        let (credentials, missing) = setup.credentials(&pod, "registry.test/web").await.unwrap();
        assert_eq!((requests.load(Ordering::Relaxed), credentials.len(), missing.len()), (5, 2, 0));
    }

    #[test]
    fn pull_secrets_are_not_parsed_on_a_thread_of_the_async_runtime() {
        let threads = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&threads);
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().on_thread_start(move || {
            counter.fetch_add(1, Ordering::SeqCst);
        });
        builder.build().unwrap().block_on(async {
            let mut object = json!(secret(&json!({"registry.test": {"username": "u"}})));
            object["metadata"] = json!({"name": "s"});
            let (options, real) = testing::options(Path::new("/r"));
            let api = testing::api::FakeApi::new([("secrets", object)]);
            let setup = ContainerSetup::new(api.client(), Arc::new(options), real);
            let spec = json!({"imagePullSecrets": [{"name": "s"}], "containers": []});
            let pod: Pod = serde_json::from_value(json!({"metadata": {"namespace": "a"}, "spec": spec})).unwrap();
            assert_eq!(setup.credentials(&pod, "registry.test/web").await.unwrap().0.len(), 1);
        });
        assert!(threads.load(Ordering::SeqCst) > 0);
    }

    #[test]
    fn an_opaque_secret_is_not_sent_to_a_registry() {
        let opaque = Secret { type_: Some("Opaque".into()), ..secret(&json!({"registry.test": {"username": "u"}})) };
        assert!(matching("registry.test/web", &opaque).is_empty());
    }
}
