//! Sets of fields, as positions in the schema.
//!
//! A set is a tree with the structure of the object. A field of a struct is stored as its index in the definition, a map key
//! or the identity of a list item as text. All operations walk sorted nodes once.

use super::types::Type;
use crate::field::ERRORS_BYTES_MAX;
use crate::schema::{Definition, Schema};

/// One step of the path to a field. The type at that position determines the meaning of the text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    /// Index of a field in its definition.
    Field(u16),
    /// Key of a map, unknown field of an open struct, or identity of a list item ([`Type::identity`]).
    Text(Box<str>),
}

/// A field, or a parent of fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) step: Step,
    /// True if the set contains this field itself. Otherwise it contains only fields below.
    pub(super) contained: bool,
    pub(super) below: FieldSet,
}

impl Node {
    fn is_empty(&self) -> bool {
        !self.contained && self.below.is_empty()
    }
}

/// A set of fields of objects of one kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSet {
    /// Sorted by step. No node is empty.
    nodes: Vec<Node>,
}

impl FieldSet {
    pub(super) fn with_capacity(nodes: usize) -> Self {
        Self { nodes: Vec::with_capacity(nodes) }
    }

    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    pub(super) fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Adds a node for a new step; empty nodes are ignored. Callers go by name, so a node is the last one unless its struct has
    /// unknown fields, which sort after the declared ones.
    #[inline]
    pub(super) fn push(&mut self, step: Step, contained: bool, below: FieldSet) {
        let node = Node { step, contained, below };
        match self.nodes.last() {
            _ if node.is_empty() => {}
            Some(last) if last.step > node.step => {
                let at = self.nodes.partition_point(|other| other.step < node.step);
                self.nodes.insert(at, node);
            }
            _ => self.nodes.push(node),
        }
    }

    /// The node for a step.
    pub(super) fn get(&self, step: &Step) -> Option<&Node> {
        self.nodes.binary_search_by(|node| node.step.cmp(step)).ok().map(|at| &self.nodes[at])
    }

    /// Adds the fields of another set.
    pub(super) fn add(&mut self, other: FieldSet) {
        if !other.nodes.is_empty() {
            *self = Self::union([std::mem::take(self), other]);
        }
    }

    /// The fields of several sets. Adding one set after the other would copy a large set for each small one, and clients can
    /// send thousands of both.
    pub(super) fn union(sets: impl IntoIterator<Item = FieldSet>) -> FieldSet {
        let mut sets = sets.into_iter().filter(|set| !set.is_empty());
        let mut nodes = sets.next().unwrap_or_default().nodes;
        let first = nodes.len();
        nodes.extend(sets.flat_map(|set| set.nodes));
        if nodes.len() == first {
            return FieldSet { nodes };
        }
        // Fast for a sequence of sorted lists.
        nodes.sort_by(|a, b| a.step.cmp(&b.step));
        let mut union = FieldSet { nodes: Vec::with_capacity(nodes.len()) };
        let mut nodes = nodes.into_iter().peekable();
        while let Some(mut node) = nodes.next() {
            let mut below = Vec::new();
            while let Some(same) = nodes.next_if(|next| next.step == node.step) {
                node.contained |= same.contained;
                below.push(same.below);
            }
            if !below.is_empty() {
                below.push(node.below);
                node.below = Self::union(below);
            }
            union.nodes.push(node);
        }
        union
    }

    /// Removes the fields that another set contains. Fields below them remain.
    pub(super) fn subtract(&mut self, other: &FieldSet) {
        self.retain_with(other, |node, other| {
            node.contained &= !other.contained;
            node.below.subtract(&other.below);
        });
    }

    /// Removes the fields that another set contains, and all fields below them.
    pub(super) fn subtract_trees(&mut self, other: &FieldSet) {
        self.retain_with(other, |node, other| {
            if other.contained {
                node.contained = false;
                node.below = FieldSet::default();
            } else {
                node.below.subtract_trees(&other.below);
            }
        });
    }

    /// Changes the nodes that another set has, too. Takes little time if this set is small, even if the other one is large.
    fn retain_with(&mut self, other: &FieldSet, change: impl Fn(&mut Node, &Node)) {
        self.nodes.retain_mut(|node| match other.get(&node.step) {
            Some(other) => {
                change(node, other);
                !node.is_empty()
            }
            None => true,
        });
    }

    /// The fields that both sets contain. Takes little time if one of them is small.
    pub(super) fn intersection(&self, other: &FieldSet) -> FieldSet {
        let (few, many) = if self.nodes.len() < other.nodes.len() { (self, other) } else { (other, self) };
        let mut common = FieldSet::default();
        for a in &few.nodes {
            if let Some(b) = many.get(&a.step) {
                common.push(a.step.clone(), a.contained && b.contained, a.below.intersection(&b.below));
            }
        }
        common
    }

    /// Adds the named fields that only contain fields of the set, such as `spec`. Map keys and list items are not added.
    pub(super) fn with_named_parents(mut self) -> FieldSet {
        for node in &mut self.nodes {
            node.contained |= matches!(node.step, Step::Field(_));
            node.below = std::mem::take(&mut node.below).with_named_parents();
        }
        self
    }

    /// Paths in kube-apiserver's notation, such as `.spec.containers[name="web"].image`: of the fields at one level first,
    /// then of those below, until the limit is reached.
    pub(super) fn paths(&self, schema: &Schema, of: Type<'_>, limit: &mut TextLimit) -> Vec<String> {
        let mut paths = Vec::new();
        self.add_paths(schema, of, &mut String::new(), limit, &mut paths);
        paths
    }

    /// All levels share `prefix`, the path of this set, because a key in it can be as long as the request.
    fn add_paths(
        &self,
        schema: &Schema,
        of: Type<'_>,
        prefix: &mut String,
        limit: &mut TextLimit,
        paths: &mut Vec<String>,
    ) {
        let prefix_bytes = prefix.len();
        for node in self.nodes.iter().filter(|node| node.contained) {
            if limit.is_full() {
                return;
            }
            let path = format!("{prefix}{}", shown(of, &node.step));
            limit.take(path.len());
            paths.push(path);
        }
        for node in self.nodes.iter().filter(|node| !node.below.is_empty()) {
            if limit.is_full() {
                return;
            }
            prefix.push_str(&shown(of, &node.step));
            node.below.add_paths(schema, below(schema, of, &node.step), prefix, limit, paths);
            prefix.truncate(prefix_bytes);
        }
    }
}

/// Limits the texts of an error message. Each path repeats the keys above its field, which can be as long as the request.
#[derive(Debug)]
pub(super) struct TextLimit {
    texts: usize,
    bytes: usize,
}

impl TextLimit {
    pub(super) fn for_texts(texts: usize) -> Self {
        Self { texts, bytes: ERRORS_BYTES_MAX }
    }

    /// True if further texts are left out. The first one always fits.
    pub(super) fn is_full(&self) -> bool {
        self.texts == 0 || self.bytes == 0
    }

    pub(super) fn take(&mut self, bytes: usize) {
        self.texts = self.texts.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}

/// The step to a field of a struct, if the struct can have it.
pub(super) fn step_to(definition: &Definition, name: &str) -> Option<Step> {
    match definition.field_position(name) {
        Some((position, _)) => Some(Step::Field(position)),
        None => definition.open.then(|| Step::Text(name.into())),
    }
}

/// Type of the value that a step leads to.
pub(super) fn below<'s>(schema: &'s Schema, of: Type<'s>, step: &Step) -> Type<'s> {
    match (of, step) {
        (Type::Struct(definition), Step::Field(position)) => {
            definition.field_at(*position).map_or(Type::Leaf, |(_, field)| Type::of(schema, field))
        }
        (Type::Map(value), _) => Type::of(schema, value),
        (Type::List { .. }, _) => of.item(schema),
        (Type::Any | Type::Struct(_), _) => Type::Any,
        _ => Type::Leaf,
    }
}

/// A step in an error message.
fn shown(of: Type<'_>, step: &Step) -> String {
    match (of, step) {
        (Type::Struct(definition), Step::Field(position)) => {
            format!(".{}", definition.field_at(*position).map_or("", |(name, _)| name))
        }
        (_, Step::Field(_)) => String::new(),
        (_, Step::Text(text)) if of.is_list() => shown_identity(text),
        (_, Step::Text(text)) => format!(".{text}"),
    }
}

/// The identity of a list item in an error message: `[name="web"]`, or `[="a"]` for a member of a set.
pub(super) fn shown_identity(identity: &str) -> String {
    match serde_json::from_str(identity) {
        Ok(serde_json::Value::Object(keys)) => {
            let keys: Vec<String> = keys.iter().map(|(name, value)| format!("{name}={value}")).collect();
            format!("[{}]", keys.join(","))
        }
        Ok(value) => format!("[={value}]"),
        Err(_) => format!("[={identity}]"),
    }
}
