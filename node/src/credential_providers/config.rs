//! Reads and validates the files of the kind `CredentialProviderConfig`. Unknown fields are errors, as for the kubelet.

use api_machinery::codec::{self, Format};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const KIND: &str = "CredentialProviderConfig";
const FILE_GROUP: &str = "kubelet.config.k8s.io/";
const PLUGIN_GROUP: &str = "credentialprovider.kubelet.k8s.io/";
const VERSIONS: [&str; 3] = ["v1", "v1beta1", "v1alpha1"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct File {
    api_version: String,
    kind: String,
    providers: Vec<Config>,
}

/// The settings of one plugin.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Config {
    /// File name of its program.
    pub(super) name: String,
    /// Version of its requests and responses.
    pub(super) api_version: String,
    pub(super) match_images: Vec<String>,
    pub(super) default_cache_duration: Lifetime,
    pub(super) args: Option<Vec<String>>,
    pub(super) env: Option<Vec<Variable>>,
    pub(super) token_attributes: Option<TokenAttributes>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Variable {
    pub(super) name: String,
    #[serde(default)]
    pub(super) value: String,
}

/// The settings of a plugin that gets a token of the pod's service account.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct TokenAttributes {
    pub(super) service_account_token_audience: String,
    pub(super) cache_type: CacheType,
    pub(super) require_service_account: bool,
    #[serde(default)]
    pub(super) required_service_account_annotation_keys: BTreeSet<String>,
    #[serde(default)]
    pub(super) optional_service_account_annotation_keys: BTreeSet<String>,
}

/// The scope of cached credentials.
#[derive(Clone, Copy, Deserialize, PartialEq, Eq)]
pub(super) enum CacheType {
    Token,
    ServiceAccount,
}

/// A duration in the notation of Go.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Lifetime(pub(super) Duration);

impl TryFrom<String> for Lifetime {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        api_machinery::duration::parse(&text).map(Self).ok_or_else(|| format!("invalid duration {text:?}"))
    }
}

/// Reads a file, or the JSON and YAML files of a folder in the order of their names.
pub(super) fn read(path: &Path) -> Result<Vec<Config>, String> {
    let failed = |path: &Path, error: String| format!("failed to load {}: {error}", path.display());
    let mut all = Vec::new();
    for file in files(path).map_err(|error| failed(path, error.to_string()))? {
        let text = fs::read(&file).map_err(|error| error.to_string());
        all.extend(text.and_then(|text| parse(&text)).map_err(|error| failed(&file, error))?);
    }
    validate(&all).map_err(|error| failed(path, error))?;
    Ok(all)
}

fn files(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files: Vec<PathBuf> = fs::read_dir(path)?.flatten().map(|entry| entry.path()).collect();
    files.retain(|file| {
        !file.is_dir() && matches!(file.extension().and_then(|text| text.to_str()), Some("json" | "yaml" | "yml"))
    });
    files.sort();
    Ok(files)
}

fn parse(text: &[u8]) -> Result<Vec<Config>, String> {
    let value = codec::decode(Format::Yaml, text).map_err(|error| error.to_string())?.value;
    let file: File = serde_json::from_value(value).map_err(|error| error.to_string())?;
    if file.kind != KIND || !is_version_of(FILE_GROUP, &file.api_version) {
        return Err(format!("expected kind {KIND} with apiVersion {FILE_GROUP}v1"));
    }
    Ok(file.providers)
}

fn validate(all: &[Config]) -> Result<(), String> {
    if all.is_empty() {
        return Err("at least one provider is required".to_owned());
    }
    let mut names = BTreeSet::new();
    for config in all {
        let problem = if names.insert(&config.name) { problem(config) } else { Some("the name is not unique") };
        if let Some(problem) = problem {
            return Err(format!("provider {:?}: {problem}", config.name));
        }
    }
    Ok(())
}

fn problem(config: &Config) -> Option<&'static str> {
    if matches!(config.name.as_str(), "" | "." | "..") || config.name.contains(['/', ' ']) {
        return Some("the name must be a file name without spaces");
    }
    if !is_version_of(PLUGIN_GROUP, &config.api_version) {
        return Some("apiVersion is not supported");
    }
    if config.match_images.is_empty() {
        return Some("at least 1 item in matchImages is required");
    }
    let token = config.token_attributes.as_ref()?;
    let required = &token.required_service_account_annotation_keys;
    if config.api_version.strip_prefix(PLUGIN_GROUP) != Some("v1") {
        Some("tokenAttributes needs the apiVersion v1")
    } else if token.service_account_token_audience.is_empty() {
        Some("serviceAccountTokenAudience is required")
    } else if !token.require_service_account && !required.is_empty() {
        Some("requireServiceAccount cannot be false when requiredServiceAccountAnnotationKeys is set")
    } else if !required.is_disjoint(&token.optional_service_account_annotation_keys) {
        Some("annotation keys cannot be both required and optional")
    } else {
        None
    }
}

fn is_version_of(group: &str, api_version: &str) -> bool {
    api_version.strip_prefix(group).is_some_and(|version| VERSIONS.contains(&version))
}
