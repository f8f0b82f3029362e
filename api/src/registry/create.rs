//! Step 4 of the path of a write: applies defaults, admission and validation to a new object, then stores it (step 5).

use super::kind::Kind;
use super::lane::BRIEF_OBJECT_BYTES_MAX;
use super::memory::Reserved;
use super::metadata::{self, GENERATED_NAME_ATTEMPTS_MAX};
use super::ownership::validate_metadata;
use super::strategy::{Claim, Cx, Reservation, WriteOutcome};
use super::update::Part;
use super::{Object, Registry, Written, typed_size};
use crate::admission;
use crate::admission::dynamic::{Operation, Request};
use crate::http::context::WARNINGS_MAX;
use api_machinery::codec::decode_json;
use api_machinery::field::{Error, Path};
use api_machinery::gvk::GroupResource;
use api_machinery::meta;
use api_machinery::status::{Status, reason};
use api_storage::{NewObject, ReadRevision, StorageError};
use serde_json::Value;
use std::borrow::Cow;
use std::collections::BTreeSet;
use tracing::Instrument;

/// Seconds after which a client may retry with another generated name.
const RETRY_AFTER_SECONDS: u32 = 1;

/// Maximum length of the name of a new object; a longer one gets 422. A name of this length fits into a continue token, and into a
/// path even if each byte is escaped.
const NAME_BYTES_MAX: usize = 2048;

/// Attempts to charge an object to quotas that other servers change at the same time.
const CHARGES_MAX: u32 = 100;
const QUOTAS: GroupResource<'static> = GroupResource { group: "", resource: "resourcequotas" };

/// Error of a create, and whether the object may be stored nevertheless.
struct Failure {
    status: Status,
    outcome: WriteOutcome,
    /// True if the object exceeds the store's limit. It can be stored without its list of owners.
    is_too_large: bool,
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self { status, outcome: WriteOutcome::Failed, is_too_large: false }
    }
}

impl Registry {
    /// Creates an object. It has been decoded and pruned; its namespace is that of the request.
    ///
    /// # Errors
    /// The Status that kube-apiserver returns in the same case.
    pub async fn create(&self, kind: &Kind, cx: &Cx<'_>, mut object: Value) -> Result<Written, Status> {
        let (_memory, owners) =
            self.admit_new(kind, cx, &mut object).instrument(tracing::debug_span!("registry")).await?;
        // Names are generated after admission, so that its messages do not depend on the attempt.
        let generated = meta::name(&object).is_empty() && !meta::generate_name(&object).is_empty();
        let mut attempts_left = if generated { GENERATED_NAME_ATTEMPTS_MAX } else { 1 };
        loop {
            attempts_left -= 1;
            // The claims of hooks and the labels of a Job depend on the name, so each attempt starts from a copy without
            // them. The hooks of custom kinds write no claims.
            let writes_claims = kind.strategy.hooks().is_some() && kind.custom().is_none();
            let unclaimed =
                (attempts_left > 0 && (writes_claims || kind.strategy.copies_name())).then(|| object.clone());
            if generated {
                let name = (self.name_generator)(meta::generate_name(&object));
                meta::set_name(&mut object, &name);
            }
            match self.create_named(kind, cx, &mut object, owners.as_deref()).await {
                Err(status) if attempts_left > 0 && status.reason == reason::ALREADY_EXISTS => {
                    object = unclaimed.unwrap_or(object);
                }
                outcome => return outcome,
            }
        }
    }

    /// Sets defaults, records the owners and runs mutating admission. If only the storage needs `metadata.managedFields`, the list
    /// is returned as JSON and the object has none.
    async fn admit_new(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        object: &mut Value,
    ) -> Result<(Vec<Reserved>, Option<Vec<u8>>), Status> {
        set_scope(kind, cx.namespace, object)?;
        metadata::fill_for_create(object, cx.now);
        let defaults = self.set_defaults(cx, kind, object)?;
        let is_shown = cx.dry_run || Request::new(self, kind, cx, Operation::Create, object).is_some();
        let mut owners = if is_shown { None } else { kind.first_owners(cx, object) };
        let managed_fields = match &owners {
            Some(json) => self.memory().reserve(cx.user.owner(), json.len())?,
            None => {
                kind.record(cx, Part::Main, None, object);
                self.reserve_managed_fields(cx, object, None)?
            }
        };
        admission::undo_annotations_of_machine(kind, cx, object, None);
        let mut memory = admission::create(self, kind, cx, object).await?;
        memory.extend([defaults, managed_fields].into_iter().filter(Reserved::is_counted));
        if let Some(request) = Request::new(self, kind, cx, Operation::Create, object) {
            show_owners(object, owners.take().as_deref());
            // Webhooks recognize a new object by its missing creationTimestamp, and may not set such fields.
            metadata::clear_for_create(object);
            let labels = kind.strategy.late_default_labels(object).cloned();
            if let Some(labels) = &labels {
                meta::metadata_mut(object).insert("labels".into(), labels.clone());
            }
            request.mutate(object).await?;
            if let Some(labels) = labels.filter(|labels| object["metadata"]["labels"] == *labels) {
                meta::metadata_mut(object).retain(|field, _| field != "labels");
                // `prepare_for_create` sets them again. If a mutation has changed the template, the old labels must stay instead.
                if kind.strategy.late_default_labels(object) != Some(&labels) {
                    meta::metadata_mut(object).insert("labels".into(), labels);
                }
            }
            set_scope(kind, cx.namespace, object)?;
            metadata::fill_for_create(object, cx.now);
        }
        Ok((memory, owners))
    }

    /// Creates an object that has been admitted and has a name.
    async fn create_named(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        object: &mut Value,
        owners: Option<&[u8]>,
    ) -> Result<Written, Status> {
        let (claims, warnings) =
            self.prepare_new(kind, cx, object, owners).instrument(tracing::debug_span!("registry")).await?;
        let mut stored = self.store_new(kind, cx, object, owners).await;
        if stored.as_ref().is_err_and(|failure| failure.is_too_large) && !cx.manager.has_applied {
            metadata::drop_owners(object);
            stored = self.store_new(kind, cx, object, None).await;
        }
        let outcome = match &stored {
            Ok(_) if cx.dry_run => WriteOutcome::Failed,
            Ok(_) => WriteOutcome::Done,
            Err(failure) => failure.outcome,
        };
        finish_claims(claims, outcome).await;
        let stored = stored.map_err(|failure| failure.status)?;
        if let Object::Stored(object) = &stored.object {
            kind.wait_for_admission_cache(object.resource_version()).await;
        }
        Ok(Written { warnings, object: self.response_object(kind, cx, stored.object).await?, ..stored })
    }

    /// Claims what a new object needs, and validates it. Also returns the warnings for the client.
    async fn prepare_new(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        object: &mut Value,
        owners: Option<&[u8]>,
    ) -> Result<(Reservation, Vec<String>), Status> {
        let strategy = &*kind.strategy;
        strategy.prepare_for_create(cx, object);
        metadata::drop_empty_metadata(object);
        let claims = match strategy.hooks() {
            Some(hooks) => hooks.begin_create(cx, self, object).await?,
            None => Reservation::new(),
        };
        match self.finish_new(kind, cx, object, owners).await {
            Ok(warnings) => Ok((claims, warnings)),
            Err(status) => {
                finish_claims(claims, WriteOutcome::Failed).await;
                Err(status)
            }
        }
    }

    async fn finish_new(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        object: &mut Value,
        owners: Option<&[u8]>,
    ) -> Result<Vec<String>, Status> {
        self.write_threads.enter(cx.queue_owner()).await?;
        let mut errors = validate_metadata(kind, object);
        if errors.is_empty() {
            errors.extend(unusable_name(meta::name(object)));
        }
        errors.append(self.validated(cx, kind, Part::Main, object, None, || kind.strategy.validate(object)).await?);
        errors.extend(typed_size::validate(kind, object, None));
        errors.extend(kind.custom().and_then(|custom| custom.validate_for_webhook(object, None)));
        if !errors.is_empty() {
            return Err(kind.invalid(meta::name(object), &errors));
        }
        kind.strategy.canonicalize(object);
        meta::set_gvk(object, &kind.api_version, &kind.info.kind);
        let admitted = admission::check(self, kind, cx, object, None).await?;
        if let Some(request) = Request::new(self, kind, cx, Operation::Create, object) {
            show_owners(object, owners);
            request.validate(object).await?;
        }
        // kube-apiserver checks this in its storage, so dry runs pass. Versions that are not numbers pass too.
        if !cx.dry_run && meta::resource_version(object).parse::<u64>().is_ok_and(|version| version > 0) {
            return Err(Status::failure(500, "", "resourceVersion should not be set on objects to be created"));
        }
        Ok(kept_warnings(kind.strategy.warnings(object, None), admitted))
    }

    /// Charges the object to the quotas of its namespace, and stores it.
    ///
    /// A small object is freed before the wait for the disk, so that the next request reuses its memory while that is in the CPU's
    /// cache. `object` is then null, except after errors that can lead to another attempt.
    async fn store_new(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        object: &mut Value,
        owners: Option<&[u8]>,
    ) -> Result<Written, Failure> {
        let store = kind.store()?;
        let (scope, name) = (kind.scope(cx.namespace), &meta::name(object).to_owned());
        if let Err(full) = self.stored_bytes.check_create(kind, cx, object, owners) {
            // Many programs create their objects at each start, and accept only AlreadyExists as an error.
            let is_taken = store.get(scope, name, ReadRevision::Any).await.is_ok();
            return Err(Failure::from(if is_taken { exists(kind, object) } else { full }));
        }
        let storable = self.storable(cx.user, kind, Cow::Borrowed(object)).await?;
        if cx.dry_run {
            admission::charge(self, kind, cx, object, None).await?;
            return match store.get(scope, name, ReadRevision::Consistent).await {
                Err(StorageError::NotFound { .. }) => Ok(Written { created: true, ..Written::unstored(object.take()) }),
                Err(error) => Err(kind.status(&error, name).into()),
                Ok(_) => Err(exists(kind, object).into()),
            };
        }
        let failure = |error: StorageError| Failure {
            status: kind.status(&error, name),
            outcome: WriteOutcome::of(&error),
            is_too_large: error.is_too_large(),
        };
        let new = NewObject { value: &storable, fields: kind.strategy.fields(&storable) };
        let encoded = store.encode(scope, name, new, owners).map_err(failure)?;
        if encoded.bytes() > kind.strategy.encoded_bytes_max(cx) {
            return Err(failure(StorageError::TOO_LARGE));
        }
        let is_easy_to_restore = matches!(storable, Cow::Borrowed(_)) && encoded.bytes() <= BRIEF_OBJECT_BYTES_MAX;
        drop(storable);
        for _ in 0..CHARGES_MAX {
            let mut charges = admission::charge(self, kind, cx, object, None).await?;
            // The namespace may have been emptied while this request waited for webhooks, quotas or the slow lane.
            admission::check_namespace(self, kind, cx, name).await?;
            // The repair loop may have released the claims of a late write.
            cx.deadline.check()?;
            if is_easy_to_restore {
                *object = Value::Null;
            }
            let created = store.create_with(&encoded, kind.ttl(), charges.companions()).await;
            let is_needed = match &created {
                Ok(stored) => stored.is_none(),
                Err(error) => matches!(error, StorageError::AlreadyExists { .. }) || error.is_too_large(),
            };
            if is_easy_to_restore && is_needed {
                *object = encoded.decode().map_err(failure)?;
            }
            match created {
                Ok(Some(stored)) => return Ok(Written::stored(stored, true)),
                // Another server has changed a quota.
                Ok(None) => {}
                Err(StorageError::AlreadyExists { .. }) => {
                    let mut status = exists(kind, object);
                    let existing = store.get(scope, name, ReadRevision::Any).await;
                    if existing.is_ok_and(|existing| existing.is_deleting()) {
                        status.message = format!("object is being deleted: {}", status.message);
                    }
                    return Err(status.into());
                }
                Err(error) => return Err(failure(error)),
            }
        }
        Err(Status::conflict_modified(QUOTAS, "").into())
    }
}

/// Puts the list of owners into the object, for a first webhook or policy that was added during the request.
fn show_owners(object: &mut Value, owners: Option<&[u8]>) {
    if let Some(Ok(list)) = owners.map(decode_json) {
        meta::metadata_mut(object).insert("managedFields".into(), list);
    }
}

/// The error for a name that no path can contain here, although some kinds allow it in Kubernetes. Not even an administrator could
/// remove the finalizers of such an object.
fn unusable_name(name: &str) -> Option<Error> {
    let path = || Path::of(&["metadata", "name"]);
    if name.len() > NAME_BYTES_MAX {
        return Some(Error::too_long(&path(), NAME_BYTES_MAX));
    }
    let has_control = name.bytes().any(|byte| byte.is_ascii_control());
    has_control.then(|| Error::invalid(&path(), name, "may not contain control characters"))
}

/// Joins the warnings of the kind and of admission, up to the limit of a response. They do not count as memory while the write waits.
pub(super) fn kept_warnings(warnings: Vec<String>, admitted: Vec<String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let distinct = warnings.into_iter().chain(admitted).filter(|text| !text.is_empty() && seen.insert(text.clone()));
    distinct.take(WARNINGS_MAX).collect()
}

/// The error for a name that is taken. With `generateName` it asks the client to retry.
fn exists(kind: &Kind, object: &Value) -> Status {
    match meta::generate_name(object) {
        "" => Status::already_exists(kind.resource(), meta::name(object)),
        _ => Status::generate_name_conflict(kind.resource(), meta::name(object), RETRY_AFTER_SECONDS),
    }
}

/// Commits or releases the claims of a write. If the outcome is unknown they remain for the repair loop, which checks
/// whether the object was stored.
pub(super) async fn finish_claims(claims: Vec<Box<dyn Claim>>, outcome: WriteOutcome) {
    for claim in claims {
        match outcome {
            WriteOutcome::Done => claim.commit().await,
            WriteOutcome::Failed => claim.release().await,
            WriteOutcome::Unknown => {}
        }
    }
}

/// Sets the object's namespace to that of the request, or returns a 400 if it has another one.
pub(crate) fn set_scope(kind: &Kind, namespace: &str, object: &mut Value) -> Result<(), Status> {
    let own = meta::namespace(object);
    if own == namespace && kind.info.namespaced {
        return Ok(());
    }
    if !kind.info.namespaced {
        meta::set_namespace(object, "");
    } else if own.is_empty() {
        meta::set_namespace(object, namespace);
    } else {
        return Err(Status::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_warnings_do_not_displace_others() {
        let admitted = vec![String::new(), "a".to_owned(), "b".to_owned()];
        assert_eq!(kept_warnings(vec!["b".to_owned(); WARNINGS_MAX], admitted), ["b", "a"]);
    }
}
