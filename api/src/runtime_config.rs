//! `--runtime-config`: switches built-in group versions and resources on and off, with the keys of kube-apiserver.

use crate::registry::Info;
use crate::resources::TABLE;
use std::collections::BTreeMap;

/// Keys for all versions, and for those of one maturity.
const WIDE_KEYS: [&str; 4] = ["api/all", "api/ga", "api/beta", "api/alpha"];

/// Switches by their keys: a wide one, `GROUP/VERSION` or `GROUP/VERSION/RESOURCE`. Without any, the GA versions are served.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuntimeConfig(BTreeMap<String, bool>);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuntimeConfigError {
    #[error("invalid value in {0:?}: must be true or false")]
    Value(String),
    #[error("unknown group version or resource {0:?}")]
    Key(String),
    #[error("v1/{0} cannot be switched off: controllers and nodes need the core group")]
    Core(String),
}

impl RuntimeConfig {
    /// Parses entries such as `batch/v1=false`. A key alone means true.
    ///
    /// # Errors
    /// See [`RuntimeConfigError`].
    pub fn parse(entries: &[String]) -> Result<Self, RuntimeConfigError> {
        let kinds: Vec<Info> = TABLE.iter().map(|strategy| strategy.info().into()).collect();
        let mut config = Self::default();
        for entry in entries.iter().filter(|entry| !entry.is_empty()) {
            let (key, value) = entry.split_once('=').unwrap_or((entry, ""));
            let is_on = match value.trim().to_ascii_lowercase().as_str() {
                "" | "true" | "t" | "1" => true,
                "false" | "f" | "0" => false,
                _ => return Err(RuntimeConfigError::Value(entry.clone())),
            };
            let key = match key.trim() {
                "v1" | "api/v1" | "api/legacy" => "/v1".to_owned(),
                key => key.to_owned(),
            };
            if !WIDE_KEYS.contains(&key.as_str()) && !kinds.iter().any(|kind| keys(kind).contains(&key)) {
                return Err(RuntimeConfigError::Key(key));
            }
            config.0.insert(key, is_on);
        }
        match kinds.into_iter().find(|kind| kind.group.is_empty() && !config.serves(kind)) {
            Some(kind) => Err(RuntimeConfigError::Core(kind.resource)),
            None => Ok(config),
        }
    }

    /// True if a built-in kind is switched on. The beta version of the metrics API is the one that most clients use.
    pub(crate) fn serves(&self, kind: &Info) -> bool {
        keys(kind)
            .iter()
            .find_map(|key| self.0.get(key).copied())
            .unwrap_or(maturity(&kind.version) == "ga" || kind.is_metrics())
    }
}

/// The keys that apply to a kind, the most specific one first.
fn keys(Info { group, version, resource, .. }: &Info) -> [String; 4] {
    [
        format!("{group}/{version}/{resource}"),
        format!("{group}/{version}"),
        format!("api/{}", maturity(version)),
        "api/all".to_owned(),
    ]
}

fn maturity(version: &str) -> &'static str {
    ["alpha", "beta"].into_iter().find(|word| version.contains(word)).unwrap_or("ga")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<RuntimeConfig, RuntimeConfigError> {
        RuntimeConfig::parse(&text.split(',').map(String::from).collect::<Vec<_>>())
    }

    #[test]
    fn the_most_specific_key_decides() {
        let config = parse("batch/v1/cronjobs=false,batch/v1,api/v1=true,api/all=false").unwrap();
        let kinds = TABLE.iter().map(|strategy| Info::from(strategy.info()));
        let served = kinds.filter(|kind| !kind.group.is_empty() && config.serves(kind)).map(|kind| kind.resource);
        assert_eq!(served.collect::<Vec<_>>(), ["jobs"]);
    }

    #[test]
    fn mistakes_are_reported() {
        assert_eq!(parse("batch/v1=no"), Err(RuntimeConfigError::Value("batch/v1=no".into())));
        assert_eq!(parse("batch/v7"), Err(RuntimeConfigError::Key("batch/v7".into())));
        assert_eq!(parse("api/ga=false"), Err(RuntimeConfigError::Core("bindings".into())));
    }
}
