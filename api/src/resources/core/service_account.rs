//! ServiceAccount: an identity for pods.

use crate::registry::strategy::{ALL_VERBS, Column, KindInfo, NameRule, Strategy, Subresource};
use crate::resources::cells;
use crate::resources::value::{annotation, items_mut, name, text};
use api_machinery::field::ErrorList;
use jiff::Timestamp;
use serde_json::{Value, json};

/// Annotation that restricts pods to the secrets listed in their service account.
pub(crate) const ENFORCE_MOUNTABLE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";

static INFO: KindInfo = KindInfo {
    group: "",
    version: "v1",
    kind: "ServiceAccount",
    resource: "serviceaccounts",
    singular: "serviceaccount",
    short_names: &["sa"],
    categories: &[],
    namespaced: true,
    verbs: ALL_VERBS,
    subresources: &[Subresource::TOKEN],
    name_rule: NameRule::Subdomain,
    stored: true,
};

#[derive(Debug)]
pub struct ServiceAccount;

impl Strategy for ServiceAccount {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    /// Only the names of secrets are kept.
    fn default(&self, object: &mut Value) {
        for secret in items_mut(object, "secrets") {
            *secret = match text(secret, "name") {
                "" => json!({}),
                name => json!({ "name": name }),
            };
        }
    }

    fn validate(&self, _object: &Value) -> ErrorList {
        ErrorList::new()
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        let is_annotated = |object: &Value| annotation(object, ENFORCE_MOUNTABLE_SECRETS).is_some();
        if !is_annotated(object) || old.is_some_and(is_annotated) {
            return Vec::new();
        }
        vec![format!(
            "metadata.annotations[{ENFORCE_MOUNTABLE_SECRETS}]: deprecated in v1.32+; prefer separate namespaces to isolate access to \
             mounted secrets"
        )]
    }

    fn returns_deleted_object(&self) -> bool {
        true
    }

    /// Since Kubernetes 1.35 there is no column with the number of secrets; since 1.24 they contain no tokens.
    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[Column::NAME, Column::AGE];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object).into(), cells::age(object, now)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::created;

    // proves: AM-33
    #[test]
    fn only_the_names_of_secrets_are_kept() {
        let given =
            json!({"metadata": {"name": "a"}, "secrets": [{"name": "s", "namespace": "elsewhere", "uid": "1"}]});
        assert_eq!(created(&ServiceAccount, given)["secrets"], json!([{"name": "s"}]));
    }

    #[test]
    fn a_deprecation_warning_appears_only_when_the_annotation_is_added() {
        let account =
            |value: &str| json!({"metadata": {"name": "a", "annotations": {ENFORCE_MOUNTABLE_SECRETS: value}}});
        let warnings =
            |new: &str, old: Option<&str>| ServiceAccount.warnings(&account(new), old.map(account).as_ref()).len();
        assert_eq!(
            [warnings("true", None), warnings("true", Some("false")), warnings("true", Some("true"))],
            [1, 0, 0]
        );
        assert_eq!([warnings("false", None), warnings("false", Some("true"))], [1, 0]);
    }

    // proves: AM-30
    #[test]
    fn a_row_shows_name_and_age() {
        let now: Timestamp = "2026-01-01T00:01:00Z".parse().unwrap();
        let object = json!({"metadata": {"name": "default", "creationTimestamp": "2026-01-01T00:00:00Z"}});
        assert_eq!(ServiceAccount.row(&object, now), vec![json!("default"), json!("60s")]);
        assert_eq!(ServiceAccount.columns().len(), 2);
    }
}
