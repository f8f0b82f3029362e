//! The objects of a request in the version that the rules of a webhook or policy name.
//!
//! As in kube-apiserver, a custom object keeps the fields that this version lacks. A user could otherwise hide a change by writing
//! another version. The schema of the storage version prunes the object in the end. Also as in kube-apiserver, the old object has only
//! the fields of the request's version.

use super::request::{Operation, Request, without_empty};
use crate::auth::authz::review::user_info;
use crate::registry::Kind;
use crate::registry::subresource::{replicas_paths, scale_of};
use crate::resources::value::keep;
use api_machinery::codec::NESTING_DEPTH_MAX;
use api_machinery::schema::{Definition, Schema};
use api_machinery::status::Status;
use api_machinery::{apply, value};
use serde_json::{Value, json};
use std::borrow::Cow;
use std::sync::Arc;

/// Size of an object after a change by a webhook or policy; that of a request body. Larger ones are errors.
const OBJECT_BYTES_MAX: usize = 3 << 20;
/// The warning if the changed list of owners is ignored.
const INVALID_OWNERS: &str = ".metadata.managedFields was in an invalid state after admission";

pub(super) struct View<'a> {
    pub request: &'a Request<'a>,
    /// The kind that the rules name.
    pub kind: &'a Kind,
    pub object: Cow<'a, Value>,
    pub old: Cow<'a, Value>,
    /// The object as the write path has it.
    pub original: &'a Value,
}

impl<'a> View<'a> {
    pub(super) async fn new(request: &'a Request<'a>, kind: &'a Kind, original: &'a Value) -> Result<Self, Status> {
        // The object may need a conversion webhook, once for each binding and parameter.
        request.cx.deadline.check()?;
        let (object, old) = (show(request, kind, original).await?, show(request, kind, request.old()).await?);
        Ok(Self { request, kind, object, old, original })
    }

    /// An AdmissionRequest without its uid and objects.
    pub(super) fn attributes(&self) -> Value {
        let request = self.request;
        let resource = |kind: &Kind| json!({"group": kind.info.group, "version": kind.info.version, "resource": kind.info.resource});
        let body = |kind| {
            let (group, version, kind) = self.body_kind(kind);
            json!({"group": group, "version": version, "kind": kind})
        };
        let name = request.name(self.original);
        let mut attributes = without_empty(json!({
            "kind": body(self.kind),
            "resource": resource(self.kind),
            "subResource": request.subresource(),
            "requestKind": body(request.requested),
            "requestResource": resource(request.requested),
            "requestSubResource": request.subresource(),
            "name": name,
            "namespace": request.namespace_name(name),
            "operation": request.operation.name(),
            "userInfo": user_info(request.cx.user),
            "dryRun": request.cx.dry_run,
        }));
        attributes["options"] = request.options();
        attributes
    }

    /// Group, version and kind of the objects in requests for a resource.
    fn body_kind(&self, kind: &'a Kind) -> (&'a str, &'a str, &'a str) {
        match self.request.operation {
            Operation::Connect => ("", "v1", value::str_or_empty(self.original, &["kind"])),
            _ => foreign_body(self.request).unwrap_or((&kind.info.group, &kind.info.version, &kind.info.kind)),
        }
    }

    /// The schema that has the type of the object.
    pub(super) fn schema(&self) -> Arc<Schema> {
        if foreign_body(self.request).is_some() { Arc::clone(Schema::built_in()) } else { self.kind.schema() }
    }

    /// The type of the object in the result of [`Self::schema`]; `None` for the options of a connection.
    pub(super) fn definition<'s>(&self, schema: &'s Schema) -> Option<&'s Definition> {
        let (group, version, kind) = self.body_kind(self.kind);
        schema.kind(group, version, kind)
    }

    /// Replaces the object with a changed one. It is checked and defaulted like the body of a request, and pruned now or later.
    /// Returns the previous object.
    ///
    /// # Errors
    /// 500 if it is no object of the kind, or exceeds the size or depth of a request body; 413 if its defaults are too large;
    /// 429 if there is no memory for its growth.
    pub(super) fn replace(&mut self, mut changed: Value) -> Result<Cow<'a, Value>, Status> {
        if !changed.is_object() || value::encoded_bytes(&changed) > OBJECT_BYTES_MAX {
            return Err(Status::internal_error("the result of the patch is no object, or is too large"));
        }
        // A mutation can wrap the result of the previous one, so their levels add up.
        if value::depth(&changed) > NESTING_DEPTH_MAX {
            let message = format!("the result of the patch has more than {NESTING_DEPTH_MAX} levels");
            return Err(Status::internal_error(message));
        }
        for field in ["apiVersion", "kind"] {
            changed[field] = self.object[field].clone();
        }
        let schema = self.schema();
        if let Some(definition) = self.definition(&schema) {
            let unpruned = self.is_pruned_later().then(|| changed.clone());
            definition.conform(&schema, &mut changed).map_err(Status::internal_error)?;
            if let Some(mut unpruned) = unpruned {
                unpruned["metadata"] = Value::Null;
                restore_fields(&mut changed, unpruned, &self.object);
            }
            if foreign_body(self.request).is_none() && self.kind.strategy.form().is_none() {
                self.kind.set_defaults(&mut changed)?;
            }
        }
        if !apply::has_readable_owners(&changed) {
            keep(&mut changed["metadata"], &self.object["metadata"], "managedFields");
            self.request.http.warn(INVALID_OWNERS);
        }
        self.request.reserve_growth(&self.object, &changed)?;
        Ok(std::mem::replace(&mut self.object, Cow::Owned(changed)))
    }

    /// True for a custom object that will be converted to its storage version.
    fn is_pruned_later(&self) -> bool {
        let is_converted = |kind: &Kind| kind.custom().is_some_and(|custom| !custom.is_storage_version());
        foreign_body(self.request).is_none() && (is_converted(self.kind) || is_converted(self.request.kind))
    }

    /// Converts the object back for the write path.
    pub(super) async fn finish(self) -> Result<Value, Status> {
        let (own, mut object) = (self.request.kind, self.object.into_owned());
        if self.request.subresource() == "scale" {
            let replicas = value::i64_at(&object, &["spec", "replicas"]).unwrap_or(0);
            object = self.original.clone();
            let [wanted, _] = replicas_paths(own);
            value::set(&mut object, &wanted, replicas);
        } else if let Some(form) = self.kind.strategy.form() {
            form.store(&mut object, own);
            own.strategy.default(&mut object);
        } else if let Some(custom) = own.custom() {
            let objects = std::slice::from_mut(&mut object);
            let (registry, user) = (self.request.registry, Some(self.request.cx.user));
            // The write path prunes only objects that it converts.
            if custom.is_storage_version() {
                custom.convert(registry, user, objects, &own.api_version).await?;
            } else {
                custom.change_version(registry, user, objects, &own.api_version).await?;
            }
            // Validation must see the default of a removed field, because it will be stored.
            if self.kind.api_version != own.api_version {
                custom.set_defaults(&mut object)?;
            }
        }
        Ok(object)
    }
}

/// Adds the fields that pruning has removed. A null is added only if it existed `before` the mutation. The other values stay normalized.
fn restore_fields(pruned: &mut Value, unpruned: Value, before: &Value) {
    match (pruned, unpruned) {
        (Value::Object(fields), Value::Object(all)) => {
            for (name, value) in all {
                match fields.get_mut(&name) {
                    Some(kept) => restore_fields(kept, value, &before[&name]),
                    None if value.is_null() && before.get(&name) != Some(&Value::Null) => {}
                    None => drop(fields.insert(name, value)),
                }
            }
        }
        (Value::Array(items), Value::Array(all)) if items.len() == all.len() => {
            for (index, (kept, value)) in items.iter_mut().zip(all).enumerate() {
                restore_fields(kept, value, &before[index]);
            }
        }
        _ => {}
    }
}

/// The kind of the body if it is not that of the resource, as for `scale`.
pub(super) fn foreign_body<'a>(request: &Request<'a>) -> Option<(&'a str, &'a str, &'a str)> {
    request.kind.info.subresource(request.cx.subresource?)?.body
}

async fn show<'a>(request: &Request<'_>, kind: &Kind, object: &'a Value) -> Result<Cow<'a, Value>, Status> {
    let mut shown = Cow::Borrowed(object);
    if object.is_null() {
        return Ok(shown);
    }
    if request.subresource() == "scale" {
        shown = Cow::Owned(scale_of(request.kind, object));
    } else if let Some(form) = kind.strategy.form() {
        form.show(shown.to_mut(), kind);
    } else if let Some(custom) = kind.custom().filter(|_| kind.api_version != request.kind.api_version) {
        let objects = std::slice::from_mut(shown.to_mut());
        custom.change_version(request.registry, Some(request.cx.user), objects, &kind.api_version).await?;
        custom.prepare_schema(request.registry).await;
    }
    Ok(shown)
}
