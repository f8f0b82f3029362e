//! Cases from the behaviour of kube-apiserver 1.37 and of the library structured-merge-diff.

mod applies;
mod creates;
mod custom;
mod lists;
mod updates;

use super::fields::TextLimit;
use super::{Author, Kind, Rejection, apply, record};
use crate::meta;
use crate::schema::Schema;
use serde_json::{Value, json};

/// An object that several managers write. Each write is a second later than the one before.
struct Object {
    kind: Kind<'static>,
    live: Option<Value>,
    seconds: u32,
}

impl Object {
    fn new(group: &str, version: &str, kind: &str, api_version: &'static str) -> Self {
        let schema = Schema::built_in();
        let definition = schema.kind(group, version, kind).expect("a known kind");
        let reset: &[&[&str]] = &[&["status"]];
        let kind = Kind { schema, definition, api_version, other_versions: &[], reset, shown_version: None };
        Self { kind, live: None, seconds: 0 }
    }

    fn config_map() -> Self {
        Self::new("", "v1", "ConfigMap", "v1")
    }

    fn pod() -> Self {
        Self::new("", "v1", "Pod", "v1")
    }

    fn deployment() -> Self {
        Self::new("apps", "v1", "Deployment", "apps/v1")
    }

    fn by<T>(&mut self, manager: &str, act: impl FnOnce(&mut Self, &Author<'_>) -> T) -> T {
        self.seconds += 1;
        let time = format!("2026-01-01T00:00:{:02}Z", self.seconds);
        let author = Author { manager, api_version: self.kind.api_version, subresource: "", time: Some(&time) };
        act(self, &author)
    }

    /// Creates or replaces the object.
    fn write(&mut self, manager: &str, mut object: Value) -> &mut Self {
        self.by(manager, |this, author| {
            record(&this.kind, this.live.as_ref(), &mut object, author);
            this.live = Some(object);
        });
        self
    }

    fn try_apply(&mut self, manager: &str, config: &Value, force: bool) -> Result<(), String> {
        self.by(manager, |this, author| match apply(&this.kind, this.live.as_ref(), config, author, force) {
            Ok(mut object) => {
                this.kind.definition.conform(this.kind.schema, &mut object).expect("a valid object");
                this.live = Some(object);
                Ok(())
            }
            Err(Rejection::Conflict(status)) => Err(status.message),
            Err(Rejection::Invalid(text)) => Err(text),
        })
    }

    fn apply(&mut self, manager: &str, config: Value) -> &mut Self {
        self.try_apply(manager, &config, false).expect("no conflict");
        self
    }

    fn force(&mut self, manager: &str, config: Value) -> &mut Self {
        self.try_apply(manager, &config, true).expect("valid");
        self
    }

    fn live(&self) -> &Value {
        self.live.as_ref().expect("the object exists")
    }

    /// One line for each entry: `MANAGER OPERATION SECOND: PATHS`.
    fn owners(&self) -> Vec<String> {
        let entries = self.live()["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
        let line = |entry: &Value| {
            let text = |name: &str| entry[name].as_str().unwrap_or_default().to_owned();
            let fields = self.kind.decode(&entry["fieldsV1"]);
            let paths = fields.paths(self.kind.schema, self.kind.root(), &mut TextLimit::for_texts(100)).join(" ");
            let time = text("time");
            let second = time.get(17..19).unwrap_or("-");
            format!("{} {} {second}: {paths}", text("manager"), text("operation"))
        };
        entries.iter().map(line).collect()
    }
}

fn map(data: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": data})
}

fn without_owners(object: &Value) -> Value {
    let mut object = object.clone();
    meta::metadata_mut(&mut object).remove("managedFields");
    object
}
