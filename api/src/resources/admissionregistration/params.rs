//! Parameters of policies: objects of any kind. Writers of a policy or binding must be allowed to read them, because a policy
//! can reveal their content.

use super::GROUP;
use crate::auth::UserInfo;
use crate::auth::authz::Attributes;
use crate::registry::Registry;
use crate::registry::strategy::{Cx, Hooks, Reservation, Strategy};
use crate::resources::check;
use crate::resources::value::{has, name, same, text};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names;
use api_machinery::status::Status;
use api_storage::ReadRevision;
use async_trait::async_trait;
use serde_json::Value;

/// Validates `paramKind` of a policy.
pub(super) fn validate_kind(kind: &Value, path: &Path, errors: &mut ErrorList) {
    let (api_version, version_path) = (text(kind, "apiVersion"), path.child("apiVersion"));
    let mut invalid = |value: &str, detail: String| errors.push(Error::invalid(&version_path, value, detail));
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    if api_version.is_empty() {
        errors.push(Error::required(&version_path, ""));
    } else if version.contains('/') {
        invalid(api_version, format!("unexpected GroupVersion string: {api_version}"));
    } else {
        let problems = names::is_dns1123_subdomain(group);
        if !group.is_empty() && !problems.is_empty() {
            invalid(group, problems.join(","));
        }
        let problems = names::is_dns1035_label(version);
        if version.is_empty() {
            invalid(api_version, "version must be specified".to_owned());
        } else if !problems.is_empty() {
            invalid(version, problems.join(","));
        }
    }
    let problems = names::is_dns1035_label(&text(kind, "kind").to_lowercase());
    if text(kind, "kind").is_empty() {
        errors.push(Error::required(&path.child("kind"), ""));
    } else if !problems.is_empty() {
        let text_ = format!("may have mixed case, but should otherwise match: {}", problems.join(","));
        errors.push(Error::invalid(&path.child("kind"), text(kind, "kind"), text_));
    }
}

/// Validates `paramRef` of a binding.
pub(super) fn validate_reference(reference: &Value, path: &Path, errors: &mut ErrorList) {
    if reference.is_null() {
        return;
    }
    let (name, has_selector) = (text(reference, "name"), has(reference, "selector"));
    let exclusive = "name and selector are mutually exclusive";
    check::path_segment(name, &path.child("name"), errors);
    if !name.is_empty() && has_selector {
        errors.push(Error::forbidden(&path.child("name"), exclusive));
    }
    check::label_selector(&reference["selector"], &path.child("selector"), errors);
    if !name.is_empty() && has_selector {
        errors.push(Error::forbidden(&path.child("selector"), exclusive));
    }
    if name.is_empty() && !has_selector {
        errors.push(Error::required(path, "one of name or selector must be specified"));
    }
    let path = path.child("parameterNotFoundAction");
    check::required_one_of(text(reference, "parameterNotFoundAction"), &["Deny", "Allow"], &path, errors);
}

/// Checks that the user may read the parameters of a policy, or those that a binding selects.
#[derive(Debug)]
pub(super) struct ParamAccess<S: 'static> {
    pub strategy: &'static S,
    /// For bindings, the plural name of the policies.
    pub policies: Option<&'static str>,
}

#[async_trait]
impl<S: Strategy> Hooks for ParamAccess<S> {
    async fn begin_create(&self, cx: &Cx<'_>, registry: &Registry, new: &mut Value) -> Result<Reservation, Status> {
        // An invalid object gets the errors of its validation instead.
        if self.strategy.validate(new).is_empty() {
            self.check(cx, registry, new).await?;
        }
        Ok(Reservation::new())
    }

    async fn begin_update(
        &self,
        cx: &Cx<'_>,
        registry: &Registry,
        new: &mut Value,
        old: &Value,
    ) -> Result<Reservation, Status> {
        let keys = ["paramKind", "paramRef", "policyName"];
        let is_changed = keys.iter().any(|key| !same(&new["spec"][*key], &old["spec"][*key]));
        if is_changed && self.strategy.validate_update(new, old).is_empty() {
            self.check(cx, registry, new).await?;
        }
        Ok(Reservation::new())
    }
}

impl<S: Strategy> ParamAccess<S> {
    async fn check(&self, cx: &Cx<'_>, registry: &Registry, object: &Value) -> Result<(), Status> {
        let spec = &object["spec"];
        let (field, problem) = match self.policies {
            None if has(spec, "paramKind") => ("paramKind", policy_problem(cx, registry, &spec["paramKind"]).await),
            Some(policies) if has(spec, "paramRef") => {
                ("paramRef", binding_problem(cx, registry, policies, spec).await?)
            }
            _ => return Ok(()),
        };
        let Some(problem) = problem else { return Ok(()) };
        let errors: ErrorList = Error::forbidden(&Path::of(&["spec", field]), problem).into();
        let info = self.strategy.info();
        let kind = api_machinery::gvk::GroupKind { group: info.group, kind: info.kind };
        Err(Status::invalid(kind, name(object), &errors))
    }
}

async fn policy_problem(cx: &Cx<'_>, registry: &Registry, kind: &Value) -> Option<String> {
    let [group, version, resource] = resource_of(registry, kind);
    let attributes = Attributes::on_object(cx.user, "get", &group, &resource, "*").in_namespace("*");
    (!registry.authorizer().permits(&Attributes { version: &version, ..attributes }).await).then(|| {
        format!(
            "user {} must have \"get\" permission on all objects of the referenced paramKind (kind={}, apiVersion={})",
            shown(cx.user),
            text(kind, "kind"),
            text(kind, "apiVersion")
        )
    })
}

async fn binding_problem(
    cx: &Cx<'_>,
    registry: &Registry,
    policies: &str,
    spec: &Value,
) -> Result<Option<String>, Status> {
    let policy = read_policy(registry, policies, text(spec, "policyName")).await?;
    let kind = policy.as_ref().map(|policy| &policy["spec"]["paramKind"]).filter(|kind| !kind.is_null());
    // Without the kind of the parameters, the user needs access to all kinds.
    let [group, version, resource] =
        kind.map_or_else(|| ["*"; 3].map(str::to_owned), |kind| resource_of(registry, kind));
    let reference = &spec["paramRef"];
    let verb = if text(reference, "name").is_empty() { "list" } else { "get" };
    let attributes = Attributes::on_object(cx.user, verb, &group, &resource, text(reference, "name"))
        .in_namespace(text(reference, "namespace"));
    if registry.authorizer().permits(&Attributes { version: &version, ..attributes }).await {
        return Ok(None);
    }
    let user = shown(cx.user);
    Ok(Some(match policy {
        Some(_) => format!("user {user} does not have \"{verb}\" permission on the object referenced by paramRef"),
        None => format!(
            "unable to get policy {} to determine minimum required permissions and user {user} does not have \"{verb}\" \
             permission for all groups, versions and resources",
            text(spec, "policyName")
        ),
    }))
}

/// `None` if the policy does not exist or is damaged.
async fn read_policy(registry: &Registry, policies: &str, name: &str) -> Result<Option<Value>, Status> {
    let Some(kind) = registry.kinds().stored(GROUP, policies) else { return Ok(None) };
    match kind.store()?.get(None, name, ReadRevision::Any).await {
        Err(error) if error.is_unavailable() => Err(kind.status(&error, name)),
        read => Ok(read.and_then(|stored| stored.decode()).ok()),
    }
}

/// Group, version and resource of a kind. The resource of an unknown kind is `*`.
fn resource_of(registry: &Registry, kind: &Value) -> [String; 3] {
    let (api_version, name) = (text(kind, "apiVersion"), text(kind, "kind"));
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let snapshot = registry.snapshot();
    let known = snapshot.kinds().iter().find(|kind| kind.api_version == api_version && kind.info.kind == name);
    [group, version, known.map_or("*", |kind| &kind.info.resource)].map(str::to_owned)
}

/// The user as Go prints it.
fn shown(user: &UserInfo) -> String {
    let extra: Vec<String> = user.extra.iter().map(|(key, values)| format!("{key}:[{}]", values.join(" "))).collect();
    format!("&{{{} {} [{}] map[{}]}}", user.name, user.uid, user.groups.join(" "), extra.join(" "))
}
