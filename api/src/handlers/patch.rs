//! PATCH of an object, of its status or of its scale. The patch is applied to the stored object as the client sees it,
//! and again after a write conflict. Only a patch with a resourceVersion returns the conflict.

use super::{Call, negotiate};
use crate::http::{Body, RequestBody};
use crate::registry::Part;
use crate::registry::create::set_scope;
use crate::registry::metadata::dedup_owners;
use crate::registry::options::WriteOptions;
use crate::registry::update::enforce_patched_uid;
use ::http::Response;
use api_machinery::patch::{Patch, PatchType};
use api_machinery::status::{Details, Status, reason};
use serde_json::Value;
use std::borrow::Cow;

/// Media type of server-side apply.
const APPLY: &str = "application/apply-patch+yaml";

impl Call<'_> {
    pub(super) async fn patch(&self, body: RequestBody) -> Result<Response<Body>, Status> {
        let media_type = negotiate::media_type(&self.head.headers);
        if media_type == APPLY {
            return self.apply(body).await;
        }
        let [json, merge, _] = PatchType::MEDIA_TYPES;
        if self.kind.custom().is_some() && ![json, merge].contains(&media_type) {
            return Err(Status::unsupported_media_type(&[json, merge, APPLY]));
        }
        let patch_type = PatchType::from_media_type(media_type).ok_or_else(unsupported)?;
        let options = WriteOptions::parse(self.query(), "PatchOptions")?;
        let bytes = self.read(body).await?;
        let patch = Patch::parse(patch_type, &bytes)?;
        self.cx.audit.iter().try_for_each(|audit| audit.patch(|| bytes.clone()))?;
        self.accept_decoded(bytes.len(), patch.memory_bytes()).await?;
        // A JSON patch can multiply its values with `copy`.
        if media_type != json {
            self.note_new_values(patch.memory_bytes());
        }
        // Only the decoded patch counts as memory, and the write can wait for long without seats.
        drop(bytes);
        self.cx.patch_cost.get_or_init(|| patch.cost());
        let (expected, validation) = (self.body_kind(), options.field_validation);
        let cx = self.registry_cx(options.dry_run);
        // `form` is set if the kind is stored under another group or version.
        let change = |current: &Value| {
            let mut shown = Cow::Borrowed(current);
            if let Some(form) = self.form {
                form.show(shown.to_mut(), self.shown);
            }
            let mut patched = patch.apply(&self.body_schema(), &shown, &expected, validation)?;
            dedup_owners(self.cx, &mut patched.object, true);
            patched.warnings.into_iter().for_each(|text| self.cx.warn(text));
            // The registry checks this too, but only after the form's rules and 409, and not for a Scale.
            set_scope(self.kind, self.namespace(), &mut patched.object)?;
            self.check_name(&patched.object)?;
            enforce_patched_uid(self.kind, &cx, &mut patched.object, current)?;
            let Some(form) = self.form else { return Ok(patched.object) };
            form.store(&mut patched.object, self.kind);
            self.change(&patched.object, current)
        };
        let (registry, kind, name) = (self.registry(), self.kind, self.name());
        let written = match self.cx.info.subresource() {
            "scale" => registry.update_scale(kind, &cx, name, change).await?,
            "" => registry.update(kind, &cx, name, Part::Main, change).await?,
            _ => registry.update(kind, &cx, name, Part::Status, change).await?,
        };
        self.written(&written).await
    }
}

/// 415 with the message of kube-apiserver's router.
fn unsupported() -> Status {
    Status::failure(415, reason::UNSUPPORTED_MEDIA_TYPE, "415: Unsupported Media Type").with_details(Details::default())
}
