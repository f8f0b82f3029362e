//! Conflicts: fields with another value that other managers own.

use super::Kind;
use super::fields::{FieldSet, TextLimit};
use super::managers::{Manager, Operation};
use crate::gotext::quote;
use crate::status::{Cause, Details, Status, reason};

/// Maximum number of conflicts that an error lists; further ones are left out.
const CONFLICTS_MAX: usize = 1000;

/// The conflicts of one apply.
#[derive(Clone, Debug, Default)]
pub struct Conflicts(Vec<Conflict>);

#[derive(Clone, Debug)]
struct Conflict {
    /// Name, operation, version and subresource of the owner, as in kube-apiserver's messages.
    owner: String,
    fields: FieldSet,
}

impl Conflicts {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the fields of a manager that the configuration would change.
    pub(super) fn add(&mut self, kind: &Kind<'_>, manager: &mut Manager, changed: &FieldSet) {
        let fields = manager.fields(kind).intersection(changed);
        if !fields.is_empty() {
            self.0.push(Conflict { owner: describe(kind, manager), fields });
        }
    }

    /// Removes conflicts about these fields.
    pub(super) fn allow(&mut self, fields: &FieldSet) {
        self.0.iter_mut().for_each(|conflict| conflict.fields.subtract(fields));
        self.0.retain(|conflict| !conflict.fields.is_empty());
    }

    /// 409 with a cause for each field.
    pub(super) fn status(mut self, kind: &Kind<'_>) -> Status {
        self.0.sort_by(|a, b| a.owner.cmp(&b.owner));
        let mut limit = TextLimit::for_texts(CONFLICTS_MAX);
        let mut causes = Vec::new();
        let mut lines = Vec::new();
        for Conflict { owner, fields } in &self.0 {
            lines.push(format!("conflicts with {owner}:"));
            for path in fields.paths(kind.schema, kind.root(), &mut limit) {
                lines.push(format!("- {path}"));
                let message = format!("conflict with {owner}");
                causes.push(Cause { reason: "FieldManagerConflict".into(), message, field: path });
            }
        }
        let message = match &causes[..] {
            [only] => format!("Apply failed with 1 conflict: {}: {}", only.message, only.field),
            _ => format!("Apply failed with {} conflicts: {}", causes.len(), lines.join("\n")),
        };
        Status::failure(409, reason::CONFLICT, message).with_details(Details { causes, ..Details::default() })
    }
}

fn describe(kind: &Kind<'_>, manager: &Manager) -> String {
    let mut text = quote(manager.name());
    if !manager.subresource().is_empty() {
        text.push_str(&format!(" with subresource {}", quote(manager.subresource())));
    }
    if manager.operation() == Operation::Update {
        text.push_str(&format!(" using {}", kind.shown_version.unwrap_or(manager.api_version())));
    }
    text
}
