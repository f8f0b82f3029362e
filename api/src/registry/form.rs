//! Kinds that have a path of their own but are stored as another kind.

use super::{Kind, KindInfo};
use api_machinery::codec;
use api_machinery::field::ErrorList;
use api_machinery::meta;
use api_machinery::selector::{FieldRequirement, FieldSelector};
use bytes::BytesMut;
use serde_json::Value;

/// A kind that is stored as another one, and the differences between them.
pub struct Form {
    /// Group of the stored kind.
    pub group: &'static str,
    /// Resource of the stored kind.
    pub resource: &'static str,
    pub conversion: Conversion,
    /// Supported field labels: as served, and as stored. Empty if they are those of the stored kind.
    pub labels: &'static [(&'static str, &'static str)],
    /// Validation in addition to that of the stored kind. It runs before defaults are set.
    pub rules: Option<Rules>,
}

/// Conversion between the served and the stored kind.
pub enum Conversion {
    /// Only the names of top-level fields differ: as served, and as stored. Reads rename them without parsing objects.
    Names(&'static [(&'static str, &'static str)]),
    /// Any differences. Reads parse each object.
    Functions {
        store: fn(&mut Value),
        show: fn(&mut Value),
        /// Converts an applied configuration, which has only some of the fields. The second argument is the stored object, if it
        /// exists.
        configure: fn(&mut Value, Option<&Value>),
        /// Adds back values that an apply has removed only because they are stored in one field with a value that is no longer
        /// applied. The configuration is not converted.
        unprune: fn(applied: &mut Value, config: &Value, live: &Value),
        /// Undoes changes that come only from `show` and `store`, so that an update does not own them. The second argument is the
        /// stored object.
        restore: fn(&mut Value, &Value),
        /// The fields that correspond to each other, for the owners of fields.
        names: &'static [(&'static str, &'static str)],
    },
}

/// Validation of new and of changed objects.
pub struct Rules {
    pub create: fn(&Value) -> ErrorList,
    pub update: fn(&Value, &Value) -> ErrorList,
}

impl Form {
    pub(super) fn is_stored_as(&self, kind: &KindInfo) -> bool {
        (self.group, self.resource) == (kind.group, kind.resource)
    }

    /// Names of fields that differ: as served, and as stored.
    pub fn names(&self) -> &'static [(&'static str, &'static str)] {
        match self.conversion {
            Conversion::Names(names) | Conversion::Functions { names, .. } => names,
        }
    }

    /// True if [`Self::write`] parses the object, which takes long for a large one.
    pub fn parses(&self) -> bool {
        matches!(self.conversion, Conversion::Functions { .. })
    }

    /// Converts an object to the stored kind.
    pub fn store(&self, object: &mut Value, stored: &Kind) {
        match self.conversion {
            Conversion::Names(names) => rename(object, names.iter().copied()),
            Conversion::Functions { store, .. } => store(object),
        }
        meta::set_gvk(object, &stored.api_version, &stored.info.kind);
    }

    /// Undoes the changes in an updated object that come only from its conversion.
    pub fn restore(&self, new: &mut Value, old: &Value) {
        if let Conversion::Functions { restore, .. } = self.conversion {
            restore(new, old);
        }
    }

    /// Converts the configuration of a server-side apply to the stored kind. `live` is the stored object, if it exists.
    pub fn configure(&self, config: &Value, live: Option<&Value>, stored: &Kind) -> Value {
        let mut config = config.clone();
        match self.conversion {
            Conversion::Names(names) => rename(&mut config, names.iter().copied()),
            Conversion::Functions { configure, .. } => configure(&mut config, live),
        }
        meta::set_gvk(&mut config, &stored.api_version, &stored.info.kind);
        config
    }

    /// Adds back values of the stored object that an apply of the served kind must not remove.
    pub fn unprune(&self, applied: &mut Value, config: &Value, live: Option<&Value>) {
        if let Conversion::Functions { unprune, .. } = self.conversion
            && let Some(live) = live
        {
            unprune(applied, config, live);
        }
    }

    /// Converts a stored object to the served kind.
    pub fn show(&self, object: &mut Value, shown: &Kind) {
        match self.conversion {
            Conversion::Names(names) => rename(object, names.iter().map(|(here, stored)| (*stored, *here))),
            Conversion::Functions { show, .. } => show(object),
        }
        meta::set_gvk(object, &shown.api_version, &shown.info.kind);
    }

    /// Appends a stored object, given as encoded JSON, as the served kind. An item of a list has no `apiVersion`.
    pub fn write(&self, json: &[u8], api_version: &str, out: &mut BytesMut) {
        match self.conversion {
            Conversion::Names(names) => codec::rename_into(json, api_version, names, out),
            Conversion::Functions { show, .. } => {
                let mut object: Value = serde_json::from_slice(json).unwrap_or_default();
                show(&mut object);
                if let Some(own) = object.get_mut("apiVersion") {
                    *own = api_version.into();
                }
                out.extend_from_slice(&codec::encode(&object));
            }
        }
    }

    /// Translates a selector to the field labels of the stored kind. The error is the first unsupported label.
    pub fn select(&self, selector: &FieldSelector) -> Result<FieldSelector, String> {
        if self.labels.is_empty() {
            return Ok(selector.clone());
        }
        let requirements = selector.requirements().iter().map(|one| {
            let found = self.labels.iter().find(|(here, _)| *here == one.field);
            let (_, stored) = found.ok_or_else(|| one.field.clone())?;
            Ok(FieldRequirement { field: (*stored).to_owned(), ..one.clone() })
        });
        requirements.collect::<Result<Vec<_>, String>>().map(FieldSelector::of)
    }
}

fn rename(object: &mut Value, names: impl Iterator<Item = (&'static str, &'static str)>) {
    let Some(fields) = object.as_object_mut() else { return };
    for (from, to) in names {
        if let Some(value) = fields.remove(from) {
            fields.insert(to.to_owned(), value);
        }
    }
}
