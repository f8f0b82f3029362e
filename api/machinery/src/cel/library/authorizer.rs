//! Authorization checks. Methods collect the attributes of an access, and the [`Host`](crate::cel::Host) decides it.

use super::{Args, Opaque, Table};
use crate::cel::{Outcome, Type, Val, failed, no_overload};
use crate::names;

pub(super) const AUTHORIZER: &str = "kubernetes.authorization.Authorizer";
pub(super) const PATH_CHECK: &str = "kubernetes.authorization.PathCheck";
pub(super) const GROUP_CHECK: &str = "kubernetes.authorization.GroupCheck";
pub(super) const RESOURCE_CHECK: &str = "kubernetes.authorization.ResourceCheck";
pub(super) const DECISION: &str = "kubernetes.authorization.Decision";

/// Cost of a check, which allows two in an expression, as in kube-apiserver.
pub const CHECK_COST: usize = 350_000;

pub(super) const TABLE: Table = &[
    ("Authorizer.path(string) PathCheck", |a| set(a, PATH_CHECK, |access| &mut access.path)),
    ("Authorizer.group(string) GroupCheck", |a| set(a, GROUP_CHECK, |access| &mut access.group)),
    ("Authorizer.serviceAccount(string, string) Authorizer", service_account),
    ("GroupCheck.resource(string) ResourceCheck", |a| set(a, RESOURCE_CHECK, |access| &mut access.resource)),
    ("ResourceCheck.subresource(string) ResourceCheck", |a| set(a, RESOURCE_CHECK, |access| &mut access.subresource)),
    ("ResourceCheck.namespace(string) ResourceCheck", |a| set(a, RESOURCE_CHECK, |access| &mut access.namespace)),
    ("ResourceCheck.name(string) ResourceCheck", |a| set(a, RESOURCE_CHECK, |access| &mut access.name)),
    ("ResourceCheck.fieldSelector(string) ResourceCheck", |a| set(a, RESOURCE_CHECK, |access| &mut access.fields)),
    ("ResourceCheck.labelSelector(string) ResourceCheck", |a| set(a, RESOURCE_CHECK, |access| &mut access.labels)),
    ("ResourceCheck.check(string) Decision; PathCheck.check(string) Decision", |a| {
        a.meter.units(CHECK_COST)?;
        let access = Access { verb: a.str(1)?.to_owned(), ..access(a)? };
        Ok(Opaque::Decision(a.host.ok_or_else(no_overload)?.authorize(&access)).into())
    }),
    ("Decision.allowed() bool", |a| Ok(decision(a)?.is_allowed.into())),
    ("Decision.reason() string", |a| Ok(Val::string(&decision(a)?.reason))),
    ("Decision.errored() bool", |a| Ok((!decision(a)?.error.is_empty()).into())),
    ("Decision.error() string", |a| Ok(Val::string(&decision(a)?.error))),
];

/// An access to a resource, or to a path if that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// Namespace and name; `None` for the user of the request.
    pub service_account: Option<(String, String)>,
    pub verb: String,
    pub path: String,
    pub group: String,
    pub resource: String,
    pub subresource: String,
    pub namespace: String,
    pub name: String,
    /// Field selector.
    pub fields: String,
    /// Label selector.
    pub labels: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    pub is_allowed: bool,
    pub reason: String,
    /// Empty if no authorizer has failed.
    pub error: String,
}

impl Access {
    pub(super) fn bytes(&self) -> usize {
        let Self { path, group, resource, subresource, namespace, name, fields, labels, .. } = self;
        size_of::<Self>()
            + [path, group, resource, subresource, namespace, name, fields, labels]
                .map(String::len)
                .iter()
                .sum::<usize>()
    }
}

impl Type {
    /// The type of [`Val::authorizer`].
    pub const AUTHORIZER: Self = Self::Named(AUTHORIZER);
    /// The type of [`Val::resource_check`].
    pub const RESOURCE_CHECK: Self = Self::Named(RESOURCE_CHECK);
}

impl Val<'_> {
    pub fn authorizer() -> Self {
        Opaque::Check(AUTHORIZER, Box::default()).into()
    }

    /// An access to a resource that lacks only the verb.
    pub fn resource_check(access: Access) -> Self {
        Opaque::Check(RESOURCE_CHECK, Box::new(access)).into()
    }
}

fn access(a: &Args<'_, '_>) -> Outcome<Access> {
    if let Opaque::Check(_, access) = a.opaque(0)? { Ok(Access::clone(access)) } else { Err(no_overload()) }
}

fn decision<'c>(a: &Args<'c, '_>) -> Outcome<&'c Decision> {
    if let Opaque::Decision(decision) = a.opaque(0)? { Ok(decision) } else { Err(no_overload()) }
}

fn set<'a>(a: &Args<'_, 'a>, result: &'static str, field: fn(&mut Access) -> &mut String) -> Outcome<Val<'a>> {
    let (mut access, value) = (access(a)?, a.str(1)?);
    if matches!(a.name(), "path" | "resource") && value.trim().is_empty() {
        return Err(failed(format!("{} must not be empty", a.name())));
    }
    value.clone_into(field(&mut access));
    Ok(Opaque::Check(result, Box::new(access)).into())
}

fn service_account<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    let (namespace, name) = (a.str(1)?, a.str(2)?);
    if !names::is_dns1123_subdomain(name).is_empty() {
        return Err(failed("Invalid service account name"));
    }
    if !names::is_dns1123_label(namespace).is_empty() {
        return Err(failed("Invalid service account namespace"));
    }
    let access = Access { service_account: Some((namespace.to_owned(), name.to_owned())), ..access(a)? };
    Ok(Opaque::Check(AUTHORIZER, Box::new(access)).into())
}
