//! PUT of an object, of its status, of its scale; and of a namespace's finalizers.

use super::Call;
use crate::auth::authz::Attributes;
use crate::http::{Body, RequestBody};
use crate::registry::create::set_scope;
use crate::registry::options::WriteOptions;
use crate::registry::update::check_uid;
use crate::registry::{Cx, Part, Written};
use ::http::Response;
use api_machinery::field::Path;
use api_machinery::meta;
use api_machinery::status::{Status, reason};
use api_machinery::value;
use serde_json::Value;

impl Call<'_> {
    pub(super) async fn update(&self, body: RequestBody) -> Result<Response<Body>, Status> {
        let options = WriteOptions::parse(self.query(), "UpdateOptions")?;
        let mut wanted = self.object_body(body, options.field_validation).await?;
        // The registry checks this too, but only after 404 and 409, and not for a Scale.
        set_scope(self.kind, self.namespace(), &mut wanted)?;
        self.check_name(&wanted)?;
        let cx = self.registry_cx(options.dry_run);
        let written = match self.cx.info.subresource() {
            "scale" => self.registry().update_scale(self.kind, &cx, self.name(), |_| Ok(wanted.clone())).await?,
            "" => self.update_or_create(&cx, &wanted).await?,
            _ => self.registry().update(self.kind, &cx, self.name(), Part::Status, |_| Ok(wanted.clone())).await?,
        };
        self.written(&written).await
    }

    /// Updates the object, or creates it if there is none and the kind allows this.
    async fn update_or_create(&self, cx: &Cx<'_>, wanted: &Value) -> Result<Written, Status> {
        let (registry, kind, name) = (self.registry(), self.kind, self.name());
        let change = |old: &Value| self.change(wanted, old);
        match registry.update(kind, cx, name, Part::Main, change).await {
            Err(status) if status.reason == reason::NOT_FOUND && kind.strategy.allow_create_on_update() => {}
            updated => return updated,
        }
        check_uid(kind, self.namespace(), name, meta::uid(wanted), "")?;
        self.may_create().await?;
        self.return_to_thread().await?;
        let mut new = wanted.clone();
        meta::set_resource_version(&mut new, "");
        self.check_form(&mut new, None)?;
        match registry.create(kind, cx, new).await {
            // Another client has created the object meanwhile.
            Err(status) if status.reason == reason::ALREADY_EXISTS => {}
            created => return created,
        }
        registry.update(kind, cx, name, Part::Main, change).await
    }

    /// Returns the wanted object if the form's rules allow the change.
    pub(super) fn change(&self, wanted: &Value, old: &Value) -> Result<Value, Status> {
        let mut new = wanted.clone();
        if let Some(form) = self.form {
            form.restore(&mut new, old);
        }
        self.check_form(&mut new, Some(old))?;
        Ok(new)
    }

    /// 422 if a new or changed object violates the form's rules. Those for a new object need its namespace, so it is set first.
    pub(super) fn check_form(&self, new: &mut Value, old: Option<&Value>) -> Result<(), Status> {
        let Some(rules) = self.form.and_then(|form| form.rules.as_ref()) else { return Ok(()) };
        let errors = match old {
            Some(old) => (rules.update)(new, old),
            None => {
                set_scope(self.kind, self.namespace(), new)?;
                (rules.create)(new)
            }
        };
        if errors.is_empty() { Ok(()) } else { Err(self.kind.invalid(meta::name(new), &errors)) }
    }

    /// Checks that the user may create objects, for an update that creates one.
    pub(super) async fn may_create(&self) -> Result<(), Status> {
        if let Some(status) = self.cx.blocked_create.get() {
            return Err(Status::clone(status));
        }
        let requested = Attributes::of_request(&self.cx.user, &self.cx.info);
        let attributes = Attributes { verb: "create", namespace: self.namespace(), ..requested };
        if self.registry().authorizer().permits(&attributes).await {
            return Ok(());
        }
        Err(Status::not_authorized(&attributes.for_status(), ""))
    }

    pub(super) async fn finalize(&self, body: RequestBody) -> Result<Response<Body>, Status> {
        let options = WriteOptions::parse(self.query(), "UpdateOptions")?;
        let wanted = self.object_body(body, options.field_validation).await?;
        self.check_name(&wanted)?;
        let finalizers = value::items_at(&wanted, &["spec", "finalizers"]).iter().filter_map(|name| name.as_str());
        let errors = meta::validate_finalizer_names(finalizers, &Path::of(&["spec", "finalizers"]));
        if !errors.is_empty() {
            return Err(self.kind.invalid(self.name(), &errors));
        }
        let cx = self.registry_cx(options.dry_run);
        self.written(&self.registry().finalize(self.kind, &cx, self.name(), &wanted).await?).await
    }
}
