//! All roles and bindings in memory, with an index from users and groups to their roles.

use crate::auth::UserInfo;
use crate::auth::authz::rule::ITEM_BYTES;
use crate::auth::authz::{Attributes, Rule};
use api_machinery::gotext::quote;
use serde::Deserialize;
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::Arc;

/// Rules that are compared with one request. Further roles grant nothing. A user who may write roles in one namespace could
/// otherwise slow down all requests, since changes of the policy wait for decisions and further decisions wait for them.
/// A role with long texts counts as one rule per [`ITEM_BYTES`].
const RULES_CHECKED_MAX: usize = 100_000;
/// Bindings that are examined for one request.
const BINDINGS_CHECKED_MAX: usize = 20_000;
/// Texts in the rules that [`Policy::rules_for`] returns. Lists of rules are compared and sent to clients.
const LISTED_TEXTS_MAX: usize = 200_000;
/// Texts (verbs, groups, resources and names) in a user's roles in one namespace, above which decisions take turns.
/// The role `admin` has a few hundred.
const BRIEF_TEXTS_MAX: usize = 20_000;
/// The share of [`BRIEF_TEXTS_MAX`] that the lookup of a role takes, in addition to the length of its name.
const LOOKUP_TEXTS: usize = 20;
/// Missing roles that an error names.
const MISSING_MAX: usize = 32;

/// The rules of a user.
#[derive(Debug, Default)]
pub struct Listed {
    /// Shared with the policy, because a copy could take 50 MB.
    roles: Vec<Arc<[Rule]>>,
    /// Number of listed rules. The last role can have further ones.
    count: usize,
    /// An error for each role that is bound but does not exist.
    pub errors: Vec<String>,
    /// False if there are more rules than can be listed.
    pub is_complete: bool,
}

impl Listed {
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.roles.iter().flat_map(|rules| rules.iter()).take(self.count)
    }
}

/// The role that a binding refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RoleRef {
    /// Always the RBAC group.
    pub api_group: String,
    /// `Role` or `ClusterRole`.
    pub kind: String,
    pub name: String,
}

/// A user, group or service account that a binding grants a role to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Subject {
    /// `User`, `Group` or `ServiceAccount`.
    pub kind: String,
    pub name: String,
    /// The namespace of a service account; empty for the namespace of the binding.
    pub namespace: String,
}

/// The fields of a RoleBinding or ClusterRoleBinding that authorization needs.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Binding {
    pub role_ref: RoleRef,
    #[serde(deserialize_with = "nullable")]
    subjects: Vec<Subject>,
}

/// The fields of a Role or ClusterRole that authorization needs.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Role {
    #[serde(deserialize_with = "nullable")]
    rules: Vec<Rule>,
}

fn nullable<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    let mut list: Vec<T> = Option::deserialize(deserializer)?.unwrap_or_default();
    list.shrink_to_fit();
    Ok(list)
}

/// All roles and bindings, by namespace. The empty namespace is the cluster scope.
#[derive(Debug, Default)]
pub struct Policy {
    roles: HashMap<String, HashMap<String, Rules>>,
    scopes: HashMap<String, Scope>,
}

/// The rules of a role.
#[derive(Debug)]
struct Rules {
    list: Arc<[Rule]>,
    /// The share of [`RULES_CHECKED_MAX`] that a comparison with a request takes.
    cost: usize,
    /// The share of [`BRIEF_TEXTS_MAX`] that these rules take.
    texts: usize,
}

/// The bindings of one namespace or of the cluster.
#[derive(Debug, Default)]
struct Scope {
    bindings: HashMap<String, Arc<Bound>>,
    users: HashMap<String, HeldList>,
    groups: HashMap<String, HeldList>,
    last_serial: u64,
}

#[derive(Debug)]
struct Bound {
    /// Increases with each binding that is added to the scope.
    serial: u64,
    name: String,
    binding: Binding,
}

/// One subject of a binding.
#[derive(Clone, Debug)]
struct Held {
    bound: Arc<Bound>,
    /// Index in the subjects of the binding.
    subject: usize,
}

/// The bindings of one user or group. A removal leaves an empty slot; the list is compacted when more than half are empty.
/// Removals must be fast: they block all authorization, and a tenant can name the same subjects in thousands of bindings.
#[derive(Debug, Default)]
struct HeldList {
    /// Sorted by [`Bound::serial`].
    slots: Vec<(u64, Option<Held>)>,
    /// Number of empty slots; at most half of all.
    removed: usize,
}

impl HeldList {
    fn iter(&self) -> impl Iterator<Item = &Held> {
        self.slots.iter().filter_map(|(_, held)| held.as_ref())
    }

    fn push(&mut self, bound: &Arc<Bound>, subject: usize) {
        // Most subjects have only one binding.
        if self.slots.is_empty() {
            self.slots.reserve_exact(1);
        }
        // A binding can name the same subject thousands of times.
        if self.slots.last().is_none_or(|(serial, _)| *serial != bound.serial) {
            self.slots.push((bound.serial, Some(Held { bound: Arc::clone(bound), subject })));
        }
    }

    fn remove(&mut self, bound: &Bound) {
        let Ok(at) = self.slots.binary_search_by_key(&bound.serial, |(serial, _)| *serial) else { return };
        self.removed += usize::from(self.slots[at].1.take().is_some());
        if self.removed * 2 > self.slots.len() {
            self.slots.retain(|(_, held)| held.is_some());
            self.slots.shrink_to_fit();
            self.removed = 0;
        }
    }
}

/// The binding that allows a request. Its `Display` is the reason that kube-apiserver returns.
#[derive(Debug)]
pub struct Grant<'a> {
    held: &'a Held,
    namespace: &'a str,
}

impl fmt::Display for Grant<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Bound { name, binding, .. } = &*self.held.bound;
        let subject = &binding.subjects[self.held.subject];
        let (kind, binding_name) = match self.namespace {
            "" => ("ClusterRoleBinding", quote(name)),
            namespace => ("RoleBinding", quote(&format!("{name}/{namespace}"))),
        };
        write!(f, "{kind} {binding_name} of {} {} to ", binding.role_ref.kind, quote(&binding.role_ref.name))?;
        if subject.kind == "ServiceAccount" {
            let namespace = if subject.namespace.is_empty() { self.namespace } else { &subject.namespace };
            write!(f, "ServiceAccount {}", quote(&format!("{}/{namespace}", subject.name)))
        } else {
            write!(f, "{} {}", subject.kind, quote(&subject.name))
        }
    }
}

impl Policy {
    /// Adds or replaces a Role, or, without a namespace, a ClusterRole.
    pub fn set_role(&mut self, namespace: &str, name: &str, role: Role) {
        let bytes: usize = role.rules.iter().map(Rule::text_bytes).sum();
        let texts = role.rules.iter().map(Rule::text_count).sum::<usize>() + bytes / ITEM_BYTES;
        let rules = Rules { cost: role.rules.len().max(bytes / ITEM_BYTES), texts, list: role.rules.into() };
        self.roles.entry(namespace.to_owned()).or_default().insert(name.to_owned(), rules);
    }

    pub fn remove_role(&mut self, namespace: &str, name: &str) {
        if let Some(roles) = self.roles.get_mut(namespace) {
            roles.remove(name);
            if roles.is_empty() {
                self.roles.remove(namespace);
            }
        }
    }

    /// Adds or replaces a RoleBinding, or, without a namespace, a ClusterRoleBinding.
    pub fn set_binding(&mut self, namespace: &str, name: &str, binding: Binding) {
        self.remove_binding(namespace, name);
        let scope = self.scopes.entry(namespace.to_owned()).or_default();
        scope.last_serial += 1;
        let bound = Arc::new(Bound { serial: scope.last_serial, name: name.to_owned(), binding });
        for (index, subject) in bound.binding.subjects.iter().enumerate() {
            let Some((map, key)) = scope.entry_of(subject, namespace) else { continue };
            map.entry(key).or_default().push(&bound, index);
        }
        scope.bindings.insert(name.to_owned(), bound);
    }

    pub fn remove_binding(&mut self, namespace: &str, name: &str) {
        let Some(scope) = self.scopes.get_mut(namespace) else { return };
        let Some(bound) = scope.bindings.remove(name) else { return };
        for subject in &bound.binding.subjects {
            let Some((map, key)) = scope.entry_of(subject, namespace) else { continue };
            if let Some(held) = map.get_mut(&key) {
                held.remove(&bound);
                if held.slots.is_empty() {
                    map.remove(&key);
                }
            }
        }
        for index in [&mut scope.users, &mut scope.groups] {
            if index.len() < index.capacity() / 4 {
                index.shrink_to_fit();
            }
        }
        if scope.bindings.is_empty() {
            self.scopes.remove(namespace);
        }
    }

    /// Namespace and name of every ClusterRole (`cluster`) or Role.
    pub fn role_names(&self, cluster: bool) -> Vec<(String, String)> {
        names(self.roles.iter().map(|(namespace, roles)| (namespace, roles.keys())), cluster)
    }

    /// Namespace and name of every ClusterRoleBinding (`cluster`) or RoleBinding.
    pub fn binding_names(&self, cluster: bool) -> Vec<(String, String)> {
        names(self.scopes.iter().map(|(namespace, scope)| (namespace, scope.bindings.keys())), cluster)
    }

    /// The rules of a role that is referred to from a namespace (empty: from the cluster scope).
    pub fn rules_of(&self, role: &RoleRef, namespace: &str) -> Option<&Arc<[Rule]>> {
        self.role(role, namespace).map(|rules| &rules.list)
    }

    fn role(&self, role: &RoleRef, namespace: &str) -> Option<&Rules> {
        let namespace = if role.kind == "Role" { namespace } else { "" };
        self.roles.get(namespace)?.get(&role.name)
    }

    /// The first binding that allows the request.
    pub fn grant<'a>(&'a self, attributes: &Attributes<'a>) -> Option<Grant<'a>> {
        let mut left = RULES_CHECKED_MAX;
        self.held(attributes.user, attributes.namespace).find_map(|(namespace, held)| {
            let rules = self.role(&held.bound.binding.role_ref, namespace)?;
            left = left.checked_sub(rules.cost)?;
            rules.list.iter().any(|rule| rule.allows(attributes)).then_some(Grant { held, namespace })
        })
    }

    /// True if the RoleBindings of the user, which tenants can write, may make a decision in this namespace slow.
    pub(super) fn is_slow(&self, user: &UserInfo, namespace: &str) -> bool {
        let Some(scope) = self.scopes.get(namespace).filter(|_| !namespace.is_empty()) else { return false };
        let mut texts = 0;
        scope.held(user).any(|held| {
            let role = &held.bound.binding.role_ref;
            texts += LOOKUP_TEXTS + role.name.len() + self.role(role, namespace).map_or(0, |rules| rules.texts);
            texts > BRIEF_TEXTS_MAX
        })
    }

    /// The rules that apply to the user.
    pub fn rules_for(&self, user: &UserInfo, namespace: &str) -> Listed {
        let mut listed = Listed { errors: self.missing(user, namespace), is_complete: true, ..Listed::default() };
        let mut left = LISTED_TEXTS_MAX;
        let roles =
            self.held(user, namespace).filter_map(|(scope, held)| self.rules_of(&held.bound.binding.role_ref, scope));
        for rules in roles {
            listed.roles.push(Arc::clone(rules));
            for rule in rules.iter() {
                let Some(rest) = left.checked_sub(1 + rule.text_count() + rule.text_bytes() / ITEM_BYTES) else {
                    return Listed { is_complete: false, ..listed };
                };
                left = rest;
                listed.count += 1;
            }
        }
        listed
    }

    /// kube-apiserver's reason for a denial: the roles that are bound to the user but do not exist. Usually empty.
    pub fn missing_roles(&self, user: &UserInfo, namespace: &str) -> String {
        match self.missing(user, namespace).as_slice() {
            [] => String::new(),
            [one] => format!("rbac: RBAC: {one}"),
            many => format!("rbac: RBAC: [{}]", many.join(", ")),
        }
    }

    /// An error for each role that is bound to the user but does not exist, up to [`MISSING_MAX`].
    fn missing(&self, user: &UserInfo, namespace: &str) -> Vec<String> {
        self.missing_refs(user, namespace).into_iter().map(missing).collect()
    }

    /// The distinct roles of [`Self::missing`]. An access review can repeat a group thousands of times.
    fn missing_refs<'a>(&'a self, user: &'a UserInfo, namespace: &'a str) -> Vec<&'a RoleRef> {
        let mut seen = HashSet::new();
        self.held(user, namespace)
            .map(|(scope, held)| (scope, &held.bound.binding.role_ref))
            .filter_map(|(scope, role)| self.role(role, scope).is_none().then_some(role))
            .filter(|&role| seen.insert((role.kind == "Role", role.name.as_str())))
            .take(MISSING_MAX)
            .collect()
    }

    /// The bindings of the user and its groups at the cluster scope and in the namespace, each with its own namespace.
    fn held<'a>(&'a self, user: &'a UserInfo, namespace: &'a str) -> impl Iterator<Item = (&'a str, &'a Held)> {
        let of = |scope: &'a Scope| scope.held(user);
        let cluster = self.scopes.get("").map(of).into_iter().flatten().map(|held| ("", held));
        let local = if namespace.is_empty() { None } else { self.scopes.get(namespace) };
        let local = local.map(of).into_iter().flatten().map(move |held| (namespace, held));
        cluster.chain(local).scan(BINDINGS_CHECKED_MAX, |left, (scope, held)| {
            *left = left.checked_sub(1 + held.bound.binding.role_ref.name.len() / ITEM_BYTES)?;
            Some((scope, held))
        })
    }
}

impl Scope {
    fn held<'a>(&'a self, user: &'a UserInfo) -> impl Iterator<Item = &'a Held> {
        let groups = user.groups.iter().filter_map(move |group| self.groups.get(group));
        self.users.get(&user.name).into_iter().chain(groups).flat_map(HeldList::iter)
    }

    /// The index and the key for a subject; `None` for an invalid one.
    fn entry_of(&mut self, subject: &Subject, namespace: &str) -> Option<(&mut HashMap<String, HeldList>, String)> {
        match subject.kind.as_str() {
            "User" => Some((&mut self.users, subject.name.clone())),
            "Group" => Some((&mut self.groups, subject.name.clone())),
            "ServiceAccount" => {
                let namespace = if subject.namespace.is_empty() { namespace } else { &subject.namespace };
                // Unlike `format!`, `join` leaves no spare capacity.
                let name = ["system:serviceaccount", namespace, subject.name.as_str()].join(":");
                (!namespace.is_empty()).then_some((&mut self.users, name))
            }
            _ => None,
        }
    }
}

fn missing(role: &RoleRef) -> String {
    let resource = if role.kind == "Role" { "role" } else { "clusterrole" };
    format!("{resource}.rbac.authorization.k8s.io {} not found", quote(&role.name))
}

fn names<'a>(
    scopes: impl Iterator<Item = (&'a String, impl Iterator<Item = &'a String>)>,
    cluster: bool,
) -> Vec<(String, String)> {
    scopes
        .filter(|(namespace, _)| namespace.is_empty() == cluster)
        .flat_map(|(namespace, names)| names.map(move |name| (namespace.clone(), name.clone())))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Regression test: each removal rewrote the whole list of the subject.
    #[test]
    fn many_bindings_of_one_subject_are_removed_in_linear_time() {
        const BINDINGS: usize = 1_000;
        let user = UserInfo::service_account("n", "a", "1");
        let subject = Subject { kind: "User".into(), name: user.name.clone(), ..Subject::default() };
        let binding = Binding { subjects: vec![subject], ..Binding::default() };
        let mut policy = Policy::default();
        for index in 0..BINDINGS {
            policy.set_binding("n", &index.to_string(), binding.clone());
        }
        let slots = |policy: &Policy| policy.scopes["n"].users[&user.name].slots.len();
        let mut rewritten = 0;
        for index in 3..BINDINGS {
            let before = slots(&policy);
            policy.remove_binding("n", &index.to_string());
            if slots(&policy) != before {
                rewritten += before;
            }
        }
        assert!((BINDINGS..=2 * BINDINGS).contains(&rewritten), "{rewritten}");
        policy.set_binding("n", "1", binding);
        let names: Vec<&str> = policy.held(&user, "n").map(|(_, held)| held.bound.name.as_str()).collect();
        assert_eq!(names, ["0", "2", "1"]);

        for name in ["0", "1", "2"] {
            policy.set_binding("n", name, Binding::default());
        }
        assert!(policy.scopes["n"].users.is_empty());
    }

    #[test]
    fn a_removal_does_not_scan_the_bindings_of_a_subject() {
        let bound = |serial| Arc::new(Bound { serial, name: String::new(), binding: Binding::default() });
        let mut list = HeldList::default();
        for serial in 0..1_000 {
            list.push(&bound(serial), 0);
        }
        // A scan from either end would find one of these duplicates. A binary search does not reach them.
        list.slots[1].0 = 300;
        list.slots[998].0 = 300;
        list.remove(&bound(300));
        assert_eq!([1, 300, 998].map(|at| list.slots[at].1.is_some()), [true, false, true]);
    }

    #[test]
    fn a_missing_role_is_formatted_once_for_repeated_groups_and_bindings() {
        let mut policy = Policy::default();
        for (name, kind) in [("a", "Role"), ("b", "ClusterRole"), ("c", "Role")] {
            let role_ref = RoleRef { kind: kind.into(), name: "gone".into(), ..RoleRef::default() };
            let subject = Subject { kind: "Group".into(), name: "g".into(), ..Subject::default() };
            policy.set_binding("n", name, Binding { role_ref, subjects: vec![subject] });
        }
        let user = UserInfo::new("jane", ["g"; 100]);
        let kinds: Vec<&str> = policy.missing_refs(&user, "n").into_iter().map(|role| role.kind.as_str()).collect();
        assert_eq!(kinds, ["Role", "ClusterRole"]);
    }

    #[test]
    fn the_policy_releases_spare_capacity() {
        let rule: Rule = serde_json::from_value(json!({"verbs": vec![""; 1_000]})).unwrap();
        assert_eq!(rule.verbs.capacity(), 1);

        let mut policy = Policy::default();
        let user = |number: u32| Subject { kind: "User".into(), name: number.to_string(), ..Subject::default() };
        for (name, count) in [("small", 1), ("large", 1_000)] {
            policy.set_binding("n", name, Binding { subjects: (0..count).map(user).collect(), ..Binding::default() });
        }
        policy.remove_binding("n", "large");
        assert!(policy.scopes["n"].users.capacity() < 10);
    }
}
