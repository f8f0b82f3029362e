//! The attributes of a request that authorization depends on: user, verb and target.

use crate::auth::UserInfo;
use crate::filters::request_info::RequestInfo;
use api_machinery::selector::FieldSelector;
use api_machinery::status;

/// The user, verb and target of a request. Attributes that a request does not have are empty.
#[derive(Clone, Copy, Debug)]
pub struct Attributes<'a> {
    pub user: &'a UserInfo,
    /// The user who asks, and in whose queue a call of a webhook waits. Reviews and policies can ask about another `user`.
    pub caller: &'a UserInfo,
    /// True for an access review. Kubelets and extension API servers send them for their clients, so they have a second queue.
    pub is_review: bool,
    /// False if the target is `path`. In reviews, both `resource` and `path` can be empty.
    pub is_resource: bool,
    /// The API verb, or the HTTP method in lower case if the path is not a resource.
    pub verb: &'a str,
    pub group: &'a str,
    /// The API version. No rule depends on it.
    pub version: &'a str,
    /// The plural, such as `pods`; empty if the path is not a resource.
    pub resource: &'a str,
    pub subresource: &'a str,
    pub name: &'a str,
    /// Empty at the cluster scope.
    pub namespace: &'a str,
    /// The path, for requests that are not for a resource.
    pub path: &'a str,
    /// The field selector of a list, watch or deletecollection, as text; empty if there is none.
    pub field_selector: &'a str,
    /// The label selector, in the same way. Only webhooks read it.
    pub label_selector: &'a str,
    /// True if the pod has been read, and is not bound to the node that asks. Only the Node authorizer reads it.
    pub is_foreign_pod: bool,
}

impl<'a> Attributes<'a> {
    pub fn of_request(user: &'a UserInfo, info: &'a RequestInfo) -> Self {
        Self {
            user,
            caller: user,
            is_review: false,
            is_resource: info.is_resource(),
            verb: info.verb().as_str(),
            group: info.group(),
            version: info.version(),
            resource: info.resource(),
            subresource: info.subresource(),
            name: info.authorized_name(),
            namespace: info.namespace(),
            path: info.path(),
            field_selector: info.authorized_selector("fieldSelector"),
            label_selector: info.authorized_selector("labelSelector"),
            is_foreign_pod: false,
        }
    }

    /// The attributes of an action on a cluster-scoped object; see [`Self::in_namespace`].
    pub fn on_object(user: &'a UserInfo, verb: &'a str, group: &'a str, resource: &'a str, name: &'a str) -> Self {
        Self {
            user,
            caller: user,
            is_review: false,
            is_resource: true,
            verb,
            group,
            version: "*",
            resource,
            subresource: "",
            name,
            namespace: "",
            path: "",
            field_selector: "",
            label_selector: "",
            is_foreign_pod: false,
        }
    }

    /// Sets the namespace.
    pub fn in_namespace(self, namespace: &'a str) -> Self {
        Self { namespace, ..self }
    }

    /// True if the field selector matches only this value of the field.
    pub fn selects(&self, field: &str, value: &str) -> bool {
        !self.field_selector.is_empty()
            && FieldSelector::parse(self.field_selector)
                .is_ok_and(|fields| fields.requires_exact_match(field) == Some(value))
    }

    /// The same attributes for the message of a 403 status.
    pub fn for_status(&self) -> status::Attributes<'a> {
        status::Attributes {
            user: &self.user.name,
            verb: self.verb,
            group: self.group,
            resource: self.resource,
            subresource: self.subresource,
            name: self.name,
            namespace: self.namespace,
            path: if self.is_resource { "" } else { self.path },
        }
    }
}
