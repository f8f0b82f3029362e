//! Server-side apply and the ownership of fields (`metadata.managedFields`), without IO.
//!
//! [`record`] notes the fields that a create, update or patch has changed. [`apply`] merges a configuration into an object,
//! removes fields that the same manager has applied before, and returns an error for fields that others own. The rules and
//! messages are those of kube-apiserver and its library structured-merge-diff.
//!
//! Fields are positions in the schema ([`FieldSet`]); only `encode` knows their names. Time and memory are proportional to the
//! size of the objects and of their `managedFields`.

mod check;
mod compare;
mod config;
mod conflict;
mod create;
mod encode;
mod fields;
mod last_applied;
mod managers;
mod merge;
mod mutate;
mod prune;
mod types;
mod update;
mod validate;

use crate::schema::{Definition, Schema};
use types::Type;

pub use config::{Rejection, apply, check};
pub use conflict::Conflicts;
pub use create::first_owners;
pub use fields::FieldSet;
pub use managers::{MANAGER_BYTES_MAX, UPDATE_MANAGERS_MAX, is_printable, validate_manager};
pub use mutate::mutate;
pub use update::{keep_times, record, record_scale};
pub use validate::{has_readable_owners, validate};

/// A kind of objects whose fields have owners.
#[derive(Clone, Copy)]
pub struct Kind<'s> {
    pub schema: &'s Schema,
    pub definition: &'s Definition,
    /// apiVersion of the objects.
    pub api_version: &'s str,
    /// Other versions in which the kind is served. Entries of all other versions are dropped.
    pub other_versions: &'s [Version],
    /// Fields that the present write cannot change, because the kind resets them. Such a write never owns them.
    pub reset: &'s [&'s [&'s str]],
    /// Version in messages about conflicts, if it is not that of the owner's entry.
    pub shown_version: Option<&'s str>,
}

/// A served version in which some fields have other names.
#[derive(Clone, Debug)]
pub struct Version {
    pub api_version: String,
    /// Names in this version and in that of the objects. A nested field has its path, such as `spec.metrics`, with the same
    /// parents in both versions.
    pub names: &'static [(&'static str, &'static str)],
}

/// The client and request that a change comes from.
#[derive(Clone, Copy, Debug)]
pub struct Author<'a> {
    /// Name of the field manager; empty if it is unknown.
    pub manager: &'a str,
    /// Version of the object in the request.
    pub api_version: &'a str,
    /// The subresource written through, or empty.
    pub subresource: &'a str,
    /// Time of the request in RFC 3339; `None` for `scale`, for which kube-apiserver records none.
    pub time: Option<&'a str>,
}

impl<'s> Kind<'s> {
    fn root(&self) -> Type<'s> {
        Type::Struct(self.definition)
    }
}

#[cfg(test)]
mod tests;
