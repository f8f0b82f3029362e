//! Label and field selectors of a request, checked against the field labels that the kind supports.

use super::Call;
use api_machinery::selector::{FieldRequirement, FieldSelector, LabelSelector};
use api_machinery::status::Status;
use api_storage::Predicate;

/// Maximum number of conditions of a selector; the values of `in` are not limited. Every object of a list is compared with
/// them, and every change of a watched resource, once per watch. Some clients exclude hundreds of namespaces.
const CONDITIONS_MAX: usize = 1_000;

fn check_length(name: &str, conditions: usize) -> Result<(), Status> {
    if conditions <= CONDITIONS_MAX {
        return Ok(());
    }
    Err(Status::bad_request(format!("{name} has {conditions} conditions; the limit is {CONDITIONS_MAX}")))
}

impl Call<'_> {
    /// The conditions on the selectable fields of a custom kind. They depend on the version, so they apply after the conversion.
    pub(super) fn custom_predicate(&self) -> Result<Predicate, Status> {
        let Some(custom) = self.kind.custom() else { return Ok(Predicate::everything()) };
        let fields = FieldSelector::parse(self.query().text("fieldSelector")).map_err(Status::bad_request)?;
        let own = fields.requirements().iter().filter_map(|one| {
            Some(FieldRequirement { field: custom.field_key(&one.field)?.to_owned(), ..one.clone() })
        });
        Ok(Predicate::fields(FieldSelector::of(own.collect())))
    }

    /// The request's other selectors, and the restriction of a machine to its node.
    pub(super) fn predicate(&self) -> Result<Predicate, Status> {
        Ok(self.restrict_for_machine(self.requested_predicate()?))
    }

    /// A name in the path of a watch selects that object.
    fn requested_predicate(&self) -> Result<Predicate, Status> {
        let query = self.query();
        let labels = match query.get("labelSelector") {
            Some(text) if !text.is_empty() => LabelSelector::parse(text).map_err(Status::bad_request)?,
            _ => LabelSelector::everything(),
        };
        let fields = match query.get("fieldSelector") {
            Some(text) if !text.is_empty() => FieldSelector::parse(text).map_err(Status::bad_request)?,
            _ => FieldSelector::everything(),
        };
        check_length("labelSelector", labels.requirements().len())?;
        check_length("fieldSelector", fields.requirements().len())?;
        let strategy = &*self.kind.strategy;
        let renamed = fields.requirements().iter().map(|one| match strategy.renamed_field_label(&one.field) {
            Some(label) => FieldRequirement { field: label.to_owned(), ..one.clone() },
            None => one.clone(),
        });
        let fields = FieldSelector::of(renamed.collect());
        let fields = match self.form {
            Some(form) => {
                form.select(&fields).map_err(|label| Status::bad_request(strategy.field_label_error(&label)))?
            }
            None => fields,
        };
        let fields = match self.kind.custom() {
            Some(custom) => FieldSelector::of(
                fields.requirements().iter().filter(|one| custom.field_key(&one.field).is_none()).cloned().collect(),
            ),
            None => fields,
        };
        // Kinds without field labels of their own support name and namespace, even if they are cluster-scoped, as in
        // kube-apiserver.
        let with_namespace = self.kind.info.namespaced || strategy.field_labels().is_empty();
        let supported = |label: &str| {
            label == "metadata.name"
                || (label == "metadata.namespace" && with_namespace)
                || strategy.field_labels().contains(&label)
        };
        if let Some(label) = fields.unsupported(supported) {
            return Err(Status::bad_request(strategy.field_label_error(label)));
        }
        let name = self.name();
        if name.is_empty() {
            return Ok(Predicate::new(labels, fields));
        }
        // Authorization may depend on the field selector, so the name in the path never replaces it.
        match fields.requires_exact_match("metadata.name") {
            Some(selected) if selected == name => Ok(Predicate::new(labels, fields)),
            None if fields.is_everything() => Ok(Predicate::new(labels, FieldSelector::one("metadata.name", name))),
            _ => Err(Status::bad_request("fieldSelector metadata.name doesn't match requested name")),
        }
    }
}
