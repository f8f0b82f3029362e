//! Step 4 of the path of a write, for changes: defaults, ownership of fields, admission, claims, validation against the stored
//! object, then storage. PUT, PATCH, apply and all subresources use it.
//!
//! An update is a function of the stored object. It begins with the cached one; if another client has changed the object in
//! the meantime, all steps are repeated. Only a client that sends a resourceVersion gets the conflict.

use super::create::{finish_claims, kept_warnings, set_scope};
use super::kind::Kind;
use super::lane::BRIEF_OBJECT_BYTES_MAX;
use super::memory::Reserved;
use super::metadata;
use super::ownership::validate_metadata;
use super::strategy::{Cx, Reservation, WriteOutcome};
use super::{Registry, Written, typed_size, write_threads};
use crate::admission::{self, Charges, Operation, dynamic};
use crate::resources::lifecycle::old_in_new_notation;
use api_machinery::apply;
use api_machinery::codec::{self, DECODED_BYTES_MAX, DecodeError};
use api_machinery::field::{Error, Path};
use api_machinery::gvk::GroupKind;
use api_machinery::meta;
use api_machinery::status::Status;
use api_storage::{Change, Outcome, Updated};
use serde_json::Value;
use std::borrow::Cow;
use std::sync::Arc;

/// Memory above [`DECODED_BYTES_MAX`] that only updates of the status, and updates that remove a finalizer, may add to an object.
/// So controllers can still handle an object that its owner has filled.
pub(crate) const RESERVE_BYTES: usize = 8 * 1024 * 1024;
/// The part of [`RESERVE_BYTES`] that a node cannot use, so that controllers can mark its pods as not ready.
const CONTROLLER_RESERVE_BYTES: usize = 64 * 1024;

/// The part of an object that an update may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// Everything but the status.
    Main,
    /// The status.
    Status,
    /// Everything, for callers that make only a specific change: `binding`, `eviction`, `finalize`. The kind's preparation
    /// and validation of updates are skipped.
    Exact,
}

/// An update that is ready to be stored.
struct Next {
    value: Value,
    delete: bool,
    warnings: Vec<String>,
    claims: Reservation,
    charges: Charges,
    /// Memory of the new defaults and `managedFields`.
    added_memory: Option<[Reserved; 2]>,
}

impl Next {
    /// Returns 413 if the update makes the decoded object larger, and the result exceeds the limit for a body. Otherwise repeated
    /// patches could build an object that needs far more memory than requests reserve for it.
    async fn limit_growth(mut self, cx: &Cx<'_>, part: Part, old: &Value) -> Result<Self, Status> {
        if self.delete || part == Part::Exact || fits(cx, part, &self.value, old) {
            return Ok(self);
        }
        // `managedFields` is left out first, as for an object that is too large for the store.
        if !cx.manager.has_applied {
            metadata::drop_owners(&mut self.value);
            if fits(cx, part, &self.value, old) {
                return Ok(self);
            }
        }
        finish_claims(self.claims, WriteOutcome::Failed).await;
        Err(Status::request_entity_too_large(DecodeError::TooLarge))
    }
}

impl Registry {
    /// Updates an object. `change` returns the wanted object for the stored one, which has its resourceVersion set, and
    /// may be called several times.
    ///
    /// # Errors
    /// The Status that kube-apiserver returns in the same case.
    pub async fn update(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        name: &str,
        part: Part,
        mut change: impl FnMut(&Value) -> Result<Value, Status> + Send,
    ) -> Result<Written, Status> {
        let fail = |error| kind.status(&error, name);
        let mut edit = kind.store()?.edit(kind.scope(cx.namespace), name).await.map_err(fail)?;
        if part != Part::Exact {
            edit.limit_size(kind.strategy.encoded_bytes_max(cx));
        }
        let mut has_owners = true;
        loop {
            let current = self.show(cx.user, kind, Arc::clone(edit.current())).await?;
            let patch_cost = cx.request.and_then(|request| request.patch_cost.get());
            let is_costly = patch_cost.is_some_and(|cost| cost.is_high(current.json_bytes_max()));
            if is_costly {
                Box::pin(self.wait_for_turn(cx.user)).await;
            }
            if is_costly || current.json_bytes_max() > BRIEF_OBJECT_BYTES_MAX {
                write_threads::mark_as_large();
            }
            let (old, memory) = self.decode(cx, kind, &current).await?;
            let wanted = admission::touch(kind, cx, Operation::Update, &old).and_then(|()| change(&old));
            let next = match wanted {
                Ok(wanted) => self.next(kind, cx, name, part, wanted, &old).await,
                Err(status) => Err(status),
            };
            let next = match next {
                // A small object is not measured: one update can add only as much as a create.
                Ok(next) if memory.is_counted() => next.limit_growth(cx, part, &old).await,
                next => next,
            };
            drop(old);
            let Next { mut value, delete, warnings, claims, mut charges, added_memory } = match next {
                Ok(next) => next,
                // The error can be the result of an old state.
                Err(status) if !edit.refresh().await.map_err(fail)? => return Err(status),
                Err(_) => continue,
            };
            if cx.dry_run {
                finish_claims(claims, WriteOutcome::Failed).await;
                if edit.refresh().await.map_err(fail)? {
                    continue;
                }
                drop(charges);
                let object = self.response_object(kind, cx, super::Object::Unstored(value)).await?;
                return Ok(Written { object, warnings, created: false });
            }
            if !has_owners {
                metadata::drop_owners(&mut value);
            }
            // Only conversion can fail here, and updates of custom kinds have no claims.
            let (change, released) =
                if delete { (Change::Delete, Some(value)) } else { (self.change_to(kind, cx, value).await?, None) };
            // A new state is encoded before the write begins to wait.
            let _memory = released.as_ref().map(|_| (memory, added_memory));
            let written = edit.write_with(change, kind.ttl(), charges.companions()).await;
            drop(charges);
            let outcome = match &written {
                // The new state is not stored. `after_delete` releases the claims of the old one.
                Ok(Some(_)) if delete => WriteOutcome::Failed,
                Ok(Some(_)) => WriteOutcome::Done,
                Ok(None) => WriteOutcome::Failed,
                Err(error) => WriteOutcome::of(error),
            };
            finish_claims(claims, outcome).await;
            match written {
                Ok(Some(updated)) => {
                    let revision = updated.object.resource_version();
                    let written = self.updated(kind, updated, released).await;
                    kind.wait_for_admission_cache(revision).await;
                    return Ok(Written {
                        warnings,
                        object: self.response_object(kind, cx, written.object).await?,
                        ..written
                    });
                }
                Ok(None) => {}
                // As in kube-apiserver, the object is stored without its list of owners if that makes it too large.
                Err(error) if error.is_too_large() && has_owners && !cx.manager.has_applied => has_owners = false,
                Err(error) => return Err(fail(error)),
            }
        }
    }

    /// The object for the response to a write. One that is not stored can exceed the store's size limit, so the write then returns
    /// to its thread to encode it.
    pub(super) async fn response_object(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        object: super::Object,
    ) -> Result<super::Object, Status> {
        // For a dry run of a custom object, `show_result` converts it, which needs the thread, too.
        if cx.dry_run {
            self.write_threads.enter(cx.queue_owner()).await?;
        }
        let object = self.show_result(cx.user, kind, object, cx.dry_run).await?;
        if matches!(object, super::Object::Unstored(_)) {
            // At the deadline, the client has got 504 anyway. An error would hide a deletion from the audit log.
            let _ = self.write_threads.enter(cx.queue_owner()).await;
        }
        Ok(object)
    }

    /// The change that stores an object.
    pub(super) async fn change_to(&self, kind: &Kind, cx: &Cx<'_>, object: Value) -> Result<Change, Status> {
        let value = self.storable(cx.user, kind, Cow::Owned(object)).await?.into_owned();
        Ok(Change::Write { fields: kind.strategy.fields(&value), value })
    }

    /// The response to an update: the stored object, or the new state of an object that the update has removed.
    async fn updated(&self, kind: &Kind, updated: Updated, released: Option<Value>) -> Written {
        if updated.outcome != Outcome::Deleted {
            return Written::stored(updated.object, false);
        }
        self.after_delete(kind, &updated.object).await;
        match released {
            Some(value) => Written::unstored(value),
            None => Written::stored(updated.object, false),
        }
    }

    pub(super) async fn after_delete(&self, kind: &Kind, last: &api_storage::Stored) {
        if let (Some(hooks), Ok(object)) = (kind.strategy.hooks(), last.decode()) {
            // The object is gone, so the writes that clean up must not fail for lack of a thread.
            write_threads::without_waiting(hooks.after_delete(self, object)).await;
        }
    }

    /// Carries out all steps between the wanted object and its storage.
    async fn next(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        name: &str,
        part: Part,
        mut new: Value,
        old: &Value,
    ) -> Result<Next, Status> {
        check_revision(kind, name, &mut new, old)?;
        set_scope(kind, cx.namespace, &mut new)?;
        let defaults = if part == Part::Exact { None } else { Some(self.set_defaults(cx, kind, &mut new)?) };
        kind.record(cx, part, Some(old), &mut new);
        let added_memory = match defaults {
            Some(defaults) => Some([defaults, self.reserve_managed_fields(cx, &new, Some(old))?]),
            None => None,
        };
        if part != Part::Exact {
            admission::undo_annotations_of_machine(kind, cx, &mut new, Some(old));
            admission::update(self, kind, cx, part, &mut new, old).await?;
        }
        if let Some(request) = dynamic::Request::new(self, kind, cx, dynamic::Operation::Update(old, part), &new) {
            // An exact update skips validation, so changes are made to a copy and checked separately.
            let mut copy = (part == Part::Exact).then(|| new.clone());
            request.mutate(copy.as_mut().unwrap_or(&mut new)).await?;
            if let Some(mutated) = copy.filter(|copy| cx.subresource == Some("finalize") && *copy != new) {
                new = checked_finalize(kind, name, mutated, old)?;
            }
            check_revision(kind, name, &mut new, old)?;
            set_scope(kind, cx.namespace, &mut new)?;
        }
        let claims = match kind.strategy.hooks().filter(|_| part == Part::Main) {
            Some(hooks) => hooks.begin_update(cx, self, &mut new, old).await?,
            None => Reservation::new(),
        };
        match self.finish(kind, cx, name, part, &mut new, old).await {
            Ok((warnings, charges)) => {
                let delete = is_released(kind, &new, old);
                Ok(Next { value: new, delete, warnings, claims, charges, added_memory })
            }
            Err(status) => {
                finish_claims(claims, WriteOutcome::Failed).await;
                Err(status)
            }
        }
    }

    /// Restores what the update may not change, and validates the result. Returns the warnings for the client, and the changes
    /// of quotas.
    async fn finish(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        name: &str,
        part: Part,
        new: &mut Value,
        old: &Value,
    ) -> Result<(Vec<String>, Charges), Status> {
        self.write_threads.enter(cx.queue_owner()).await?;
        let strategy = &*kind.strategy;
        metadata::keep_for_update(new, old);
        match part {
            Part::Main => strategy.prepare_for_update(cx, new, old),
            Part::Status => strategy.prepare_for_status_update(cx, new, old),
            Part::Exact => {}
        }
        // Another notation of a value is stored, but the validation must not see it as a change.
        let aligned = if part == Part::Exact || kind.custom().is_some() { None } else { old_in_new_notation(new, old) };
        let compared = aligned.as_ref().unwrap_or(old);
        // In kube-apiserver the status of a built-in kind is a struct, which cannot be absent.
        if part == Part::Status && kind.custom().is_none() && old["status"].is_object() && new["status"].is_null() {
            // A separate object gets the defaults, so that the stored spec does not change.
            let mut empty = serde_json::json!({"status": {}});
            strategy.default(&mut empty);
            api_machinery::value::set(new, &["status"], empty["status"].take());
        }
        metadata::drop_empty_metadata(new);
        meta::set_gvk(new, &kind.api_version, &kind.info.kind);
        let mut errors = validate_metadata(kind, new);
        errors.append(meta::validate_update(new, old, &Path::root("metadata")));
        match part {
            Part::Main => {
                let validate = || strategy.validate_update(new, compared);
                errors.append(self.validated(cx, kind, part, new, Some(compared), validate).await?);
            }
            Part::Status => {
                if let Some(hooks) = strategy.hooks() {
                    hooks.check_status_update(cx, self, new, compared).await?;
                }
                let validate = || strategy.validate_subresource_update(cx, new, compared);
                errors.append(self.validated(cx, kind, part, new, Some(compared), validate).await?);
                errors.append(strategy.authorize_subresource_update(cx, self.authorizer(), new, compared).await);
                // The authorization stops at the deadline. Clients must then get 504, because they do not retry after 422.
                cx.deadline.check()?;
            }
            Part::Exact => {}
        }
        if part != Part::Exact {
            errors.extend(typed_size::validate(kind, new, Some(old)));
            errors.extend(kind.custom().and_then(|custom| custom.validate_for_webhook(new, Some(old))));
        }
        if let Some(request) = cx.request {
            errors.warnings().iter().for_each(|warning| request.warn(warning.to_string()));
        }
        if !errors.is_empty() {
            return Err(kind.invalid(name, &errors));
        }
        strategy.canonicalize(new);
        apply::keep_times(new, compared);
        drop(aligned);
        // Unlike other exact updates, `finalize` stores all metadata that the client sends.
        let is_checked = part != Part::Exact || cx.subresource == Some("finalize");
        let admitted = if is_checked { admission::check(self, kind, cx, new, Some(old)).await? } else { Vec::new() };
        if let Some(request) = dynamic::Request::new(self, kind, cx, dynamic::Operation::Update(old, part), new) {
            request.validate(new).await?;
        }
        if !is_released(kind, new, old) {
            self.stored_bytes.check_update(kind, cx, part, new, old)?;
        }
        if part == Part::Exact {
            cx.deadline.check()?;
            return Ok((Vec::new(), Charges::default()));
        }
        let charges = admission::charge(self, kind, cx, new, Some(old)).await?;
        // The repair loop may have released the claims of a late write.
        cx.deadline.check()?;
        let warnings = if part == Part::Main { strategy.warnings(new, Some(old)) } else { Vec::new() };
        Ok((kept_warnings(warnings, admitted), charges))
    }
}

/// Validates the spec of a namespace that admission has changed in a write to `finalize`, and restores its status.
/// [`Registry::finish`] validates the metadata, as for every update.
fn checked_finalize(kind: &Kind, name: &str, mut mutated: Value, old: &Value) -> Result<Value, Status> {
    crate::resources::value::keep(&mut mutated, old, "status");
    let errors = kind.strategy.validate(&mutated);
    if errors.is_empty() { Ok(mutated) } else { Err(kind.invalid(name, &errors)) }
}

/// True if the decoded form of `new` is within its limit, or not larger than that of `old`.
fn fits(cx: &Cx<'_>, part: Part, new: &Value, old: &Value) -> bool {
    let has_reserve = part == Part::Status || meta::finalizers(new).count() < meta::finalizers(old).count();
    let reserve = RESERVE_BYTES - if cx.user.node_name().is_some() { CONTROLLER_RESERVE_BYTES } else { 0 };
    let bytes_max = DECODED_BYTES_MAX + if has_reserve { reserve } else { 0 };
    // A later patch can move empty items to a list in which they get defaults.
    let bytes = codec::memory_bytes_with_defaults(new);
    bytes <= bytes_max || bytes <= codec::memory_bytes_with_defaults(old)
}

/// True if an object that is being deleted has nothing left to wait for after the change.
fn is_released(kind: &Kind, new: &Value, old: &Value) -> bool {
    meta::deletion_timestamp(old).is_some()
        && meta::finalizers(new).next().is_none()
        && meta::deletion_grace_period_seconds(old).is_none_or(|seconds| seconds == 0)
        && !kind.strategy.held(new)
}

/// Checks that the client's resourceVersion and uid are those of the stored object. Without them the update is
/// unconditional.
fn check_revision(kind: &Kind, name: &str, new: &mut Value, old: &Value) -> Result<(), Status> {
    check_uid(kind, meta::namespace(old), name, meta::uid(new), meta::uid(old))?;
    let revision = meta::resource_version(new);
    let path = Path::of(&["metadata", "resourceVersion"]);
    if matches!(revision, "" | "0") {
        if !kind.strategy.allow_unconditional_update() {
            let errors = Error::invalid(&path, 0, "must be specified for an update").into();
            let kind = GroupKind { group: &kind.info.group, kind: &kind.info.resource };
            return Err(Status::invalid(kind, name, &errors));
        }
        let revision = meta::resource_version(old).to_owned();
        meta::set_resource_version(new, &revision);
    } else if revision != meta::resource_version(old) {
        if !revision.bytes().all(|byte| byte.is_ascii_digit()) {
            let why = format!("strconv.ParseUint: parsing {}: invalid syntax", api_machinery::message::quote(revision));
            return Err(Status::failure(500, "", why));
        }
        return Err(Status::conflict_modified(kind.resource(), name));
    }
    Ok(())
}

/// Checks the uid of an update as a precondition. `stored_uid` is empty if the object does not exist.
pub(crate) fn check_uid(kind: &Kind, namespace: &str, name: &str, uid: &str, stored_uid: &str) -> Result<(), Status> {
    if uid.is_empty() || uid == stored_uid {
        return Ok(());
    }
    let place = if kind.info.namespaced { format!("{namespace}/") } else { String::new() };
    Err(Status::conflict(
        kind.resource(),
        name,
        format_args!(
            "StorageError: invalid object, Code: 4, Key: /registry/{}/{place}{name}, ResourceVersion: 0, \
             AdditionalErrorMsg: Precondition failed: UID in precondition: {uid}, UID in object meta: {stored_uid}",
            kind.info.resource
        ),
    ))
}

/// Handles a patch that changes the uid, as kube-apiserver does: 422, unless the resourceVersion conflicts too.
///
/// For the subresources of custom kinds, the uid is restored instead. For a built-in Scale, the update reports a conflict.
pub(crate) fn enforce_patched_uid(
    kind: &Kind,
    cx: &Cx<'_>,
    patched: &mut Value,
    current: &Value,
) -> Result<(), Status> {
    if kind.custom().is_some() && cx.subresource.is_some() {
        api_machinery::value::set(patched, &["metadata", "uid"], meta::uid(current));
    }
    let (uid, revision, name) = (meta::uid(patched), meta::resource_version(patched), meta::name(current));
    if uid.is_empty() || uid == meta::uid(current) || cx.subresource == Some("scale") {
        return Ok(());
    }
    if !revision.is_empty() && revision != meta::resource_version(current) {
        return Err(Status::conflict_modified(kind.resource(), name));
    }
    let error = Error::invalid(&Path::of(&["metadata", "uid"]), uid, meta::FIELD_IS_IMMUTABLE);
    Err(kind.invalid(name, &error.into()))
}
