//! Records in `metadata.managedFields` which client has set which fields. The rules are in [`api_machinery::apply`].

use super::kind::Kind;
use super::strategy::Cx;
use super::subresource::replicas_paths;
use super::update::Part;
use crate::resources::GROUPS_WITH_PLAIN_FINALIZERS;
use api_machinery::apply::{self, Author, Rejection};
use api_machinery::field::{ErrorList, Path};
use api_machinery::meta;
use api_machinery::schema::{Definition, Reader, Schema};
use api_machinery::status::Status;
use api_machinery::time::format_seconds;
use api_machinery::value;
use serde_json::Value;

const SCALE: &str = "scale";
/// Version of Scale in messages about conflicts.
const SCALE_VERSION: &str = "autoscaling/v1";

impl Kind {
    /// Records the owners of the fields that a write changes. `old` is `None` for a create.
    pub(crate) fn record(&self, cx: &Cx<'_>, part: Part, old: Option<&Value>, new: &mut Value) {
        // kube-apiserver records no owners for bindings and evictions.
        let is_recorded = part != Part::Exact || cx.subresource == Some("finalize");
        let schema = self.schema();
        if let Some(definition) = self.definition(&schema).filter(|_| is_recorded && !cx.manager.has_applied) {
            self.with_author(cx, &schema, definition, |kind, author| match old {
                Some(old) if author.subresource == SCALE => {
                    let replicas = value::i64_at(new, &replicas_paths(self)[0]).unwrap_or(0);
                    apply::record_scale(kind, old, new, author, replicas);
                }
                _ => apply::record(kind, old, new, author),
            });
        }
    }

    /// The JSON of the list that [`Self::record`] would set in a new object, which is much cheaper. `None` if the list must be
    /// recorded in the object, as for custom kinds, whose conversion and depth limit include it.
    pub(super) fn first_owners(&self, cx: &Cx<'_>, new: &Value) -> Option<Vec<u8>> {
        if cx.manager.has_applied || self.custom().is_some() {
            return None;
        }
        let schema: &Schema = Schema::built_in();
        self.with_author(cx, schema, self.definition(schema)?, |kind, author| apply::first_owners(kind, new, author))
    }

    /// The object with an applied configuration. `live` is `None` if the object does not exist.
    ///
    /// # Errors
    /// 409 for fields that other managers own, unless `force` is set. 500 with kube-apiserver's message for wrong types.
    pub(crate) fn apply(
        &self,
        cx: &Cx<'_>,
        live: Option<&Value>,
        config: &Value,
        force: bool,
    ) -> Result<Value, Status> {
        let schema = self.schema();
        let Some(definition) = self.definition(&schema) else {
            return Err(Status::method_not_supported(self.resource(), "apply"));
        };
        let applied =
            self.with_author(cx, &schema, definition, |kind, author| apply::apply(kind, live, config, author, force));
        let mut object = applied.map_err(|rejection| self.rejected(config, rejection))?;
        definition.conform_as(&schema, &mut object, Reader::Converter).map_err(|why| {
            let place = self.place(config);
            Status::failure(500, "", format!("failed to convert new object {place} to proper version: {why}"))
        })?;
        Ok(object)
    }

    /// Checks the types of an applied configuration.
    ///
    /// # Errors
    /// 500 with kube-apiserver's message.
    pub(crate) fn check_config(&self, cx: &Cx<'_>, config: &Value) -> Result<(), Status> {
        let schema = self.schema();
        let Some(definition) = self.definition(&schema) else { return Ok(()) };
        let checked = self.with_author(cx, &schema, definition, |kind, _| apply::check(kind, config));
        checked.map_err(|rejection| self.rejected(config, rejection))
    }

    fn rejected(&self, config: &Value, rejection: Rejection) -> Status {
        match rejection {
            Rejection::Invalid(errors) => {
                let text = format!("failed to create typed patch object {}: {errors}", self.place(config));
                Status::failure(500, "", text)
            }
            Rejection::Conflict(status) => *status,
        }
    }

    /// Name and kind of an applied object in error messages.
    fn place(&self, config: &Value) -> String {
        let (namespace, name) = (meta::namespace(config), meta::name(config));
        format!("({namespace}/{name}; {}, Kind={})", self.group_version(), self.info.kind)
    }

    fn with_author<T>(
        &self,
        cx: &Cx<'_>,
        schema: &Schema,
        definition: &Definition,
        act: impl FnOnce(&apply::Kind<'_>, &Author<'_>) -> T,
    ) -> T {
        let subresource = cx.subresource.unwrap_or_default();
        let is_scale = subresource == SCALE;
        let kind = apply::Kind {
            schema,
            definition,
            api_version: &self.api_version,
            other_versions: &self.other_versions,
            reset: self.strategy.reset_fields(subresource),
            shown_version: is_scale.then_some(SCALE_VERSION),
        };
        let time = (!is_scale).then(|| format_seconds(cx.now));
        let api_version = cx.manager.api_version.unwrap_or(&self.api_version);
        act(&kind, &Author { manager: cx.manager.name, api_version, subresource, time: time.as_deref() })
    }

    /// Group and version as Go prints them: `/v1` for the core group.
    fn group_version(&self) -> String {
        format!("{}/{}", self.info.group, self.info.version)
    }
}

/// Checks the types of an applied Scale.
///
/// # Errors
/// 500 with kube-apiserver's message.
pub(crate) fn check_applied_scale(scale: &Value) -> Result<(), Status> {
    let schema: &Schema = Schema::built_in();
    let Some(definition) = schema.kind("autoscaling", "v1", "Scale") else { return Ok(()) };
    let kind = apply::Kind {
        schema,
        definition,
        api_version: SCALE_VERSION,
        other_versions: &[],
        reset: &[],
        shown_version: None,
    };
    apply::check(&kind, scale).map_err(|errors| {
        let place = format!("({}/{}; {SCALE_VERSION}, Kind=Scale)", meta::namespace(scale), meta::name(scale));
        Status::failure(500, "", format!("failed to create typed patch object {place}: {errors}"))
    })
}

/// Validates metadata, including the list of owners.
pub(super) fn validate_metadata(kind: &Kind, object: &Value) -> ErrorList {
    let is_lenient = kind.custom().is_some() || GROUPS_WITH_PLAIN_FINALIZERS.contains(&kind.info.group.as_str());
    let validate = if is_lenient { meta::validate_custom } else { meta::validate };
    let mut errors = validate(object, kind.info.namespaced, kind.name_check(), &Path::root("metadata"));
    errors.append(apply::validate(object));
    errors
}
