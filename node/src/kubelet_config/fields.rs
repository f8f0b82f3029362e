//! Takes typed values out of the configuration file. Errors begin with the name of the field.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::time::Duration;

/// The fields that have not been read yet.
#[derive(Default)]
pub(crate) struct Fields(pub(super) Map<String, Value>);

impl Fields {
    pub(crate) fn take<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, String> {
        serde_json::from_value(self.0.remove(name).unwrap_or_default()).map_err(|error| format!("{name}: {error}"))
    }

    /// An empty text counts as not set.
    pub(crate) fn text(&mut self, name: &str) -> Result<Option<String>, String> {
        Ok(self.take::<String>(name)?.filter(|text| !text.is_empty()))
    }

    /// `0s` counts as not set; kubeadm writes it for every default.
    pub(crate) fn duration(&mut self, name: &str) -> Result<Option<Duration>, String> {
        let Some(text) = self.text(name)? else { return Ok(None) };
        let duration =
            api_machinery::duration::parse(&text).ok_or_else(|| format!("{name}: invalid duration {text:?}"))?;
        Ok(Some(duration).filter(|duration| !duration.is_zero()))
    }

    /// A map of texts, in which numbers need no quotes.
    pub(crate) fn map(&mut self, name: &str) -> Result<Option<BTreeMap<String, String>>, String> {
        let text = |value: Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let map = self.take::<Map<String, Value>>(name)?;
        Ok(map.map(|map| map.into_iter().map(|(key, value)| (key, text(value))).collect()))
    }
}
