//! Reads all versions of all objects from the audit log, and derives the net effect of the controllers' writes.
//!
//! Concurrent requests are logged in any order, so versions are sorted by their resourceVersion.

use crate::fields::{self, Fields};
use anyhow::Result;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

/// A sorted list of blocks. A block names an object or event in its first line; changed fields follow, indented.
pub(crate) type Outcome = Vec<Vec<String>>;

pub(crate) struct History {
    log: BufReader<File>,
    /// The start of a line that the server has not finished yet.
    line: Vec<u8>,
    /// Objects by uid.
    objects: BTreeMap<String, Object>,
    /// The scope and description of each event, and true if an earlier outcome contained it.
    events: BTreeMap<(String, String), bool>,
    /// The hashes of pod templates in each case, in the order of their appearance.
    hashes: BTreeMap<String, Vec<String>>,
}

#[derive(Default)]
struct Object {
    /// The namespace and a slash or, without one, the name. The object belongs to the case whose name starts its scope.
    scope: String,
    kind: String,
    name: String,
    versions: BTreeMap<u64, Version>,
    /// The last resourceVersion that an earlier outcome covered.
    reported: u64,
    /// True if a controller has removed the object since the last outcome.
    is_removal_new: bool,
    is_removed: bool,
}

struct Version {
    is_by_controller: bool,
    fields: Fields,
}

impl History {
    pub(crate) fn open(audit_log: &Path) -> Result<Self> {
        let log = BufReader::new(File::open(audit_log)?);
        Ok(Self { log, line: Vec::new(), objects: BTreeMap::new(), events: BTreeMap::new(), hashes: BTreeMap::new() })
    }

    /// Reads the requests that were logged since the last call.
    pub(crate) fn read_on(&mut self) -> Result<()> {
        while self.log.read_until(b'\n', &mut self.line)? > 0 && self.line.ends_with(b"\n") {
            let request: Value = serde_json::from_slice(&std::mem::take(&mut self.line))?;
            let response = &request["responseObject"];
            match response["items"].as_array() {
                Some(items) => items.iter().for_each(|item| self.add(&request, item)),
                None => self.add(&request, response),
            }
        }
        Ok(())
    }

    /// The effect of the controllers on the objects of a case since [`Self::mark_reported`].
    pub(crate) fn outcome(&mut self, case: &str) -> Outcome {
        let objects = self.objects.values().filter(|object| object.scope.starts_with(case));
        let events = self.events.iter().filter(|((scope, _), is_reported)| scope.starts_with(case) && !**is_reported);
        let events = events.map(|((_, event), _)| vec![event.clone()]);
        let mut blocks: Outcome = objects.filter_map(|object| object.describe(case)).chain(events).collect();
        let hashes = self.hashes.entry(case.to_owned()).or_default();
        for block in &mut blocks {
            block.iter_mut().for_each(|line| *line = fields::number_hashes(line, hashes));
            block[1..].sort();
        }
        blocks.sort();
        blocks
    }

    /// Starts the next outcome of the objects and events whose scope has this prefix.
    pub(crate) fn mark_reported(&mut self, prefix: &str) {
        for object in self.objects.values_mut().filter(|object| object.scope.starts_with(prefix)) {
            object.reported = object.versions.keys().last().copied().unwrap_or_default();
            object.is_removal_new = false;
        }
        for ((scope, _), is_reported) in &mut self.events {
            *is_reported |= scope.starts_with(prefix);
        }
    }

    /// Adds an object of a response: a version of it, or the Status of its deletion.
    fn add(&mut self, request: &Value, body: &Value) {
        let is_by_controller = text(&request["userAgent"]).starts_with("kube-controller-manager");
        if request["objectRef"]["resource"] == "events" {
            let about = body.get("involvedObject").or(body.get("regarding"));
            if let Some(about) = about.filter(|_| is_by_controller) {
                let (kind, name) = (text(&about["kind"]), fields::generalize(text(&about["name"])));
                let event = format!("event {} {} on {kind} {name}", text(&body["type"]), text(&body["reason"]));
                self.events.entry((scope(about), event)).or_default();
            }
            return;
        }
        let metadata = &body["metadata"];
        let is_deleted = body["kind"] == "Status" && body["status"] == "Success";
        let Some(uid) = (if is_deleted { &body["details"] } else { metadata })["uid"].as_str() else { return };
        let object = self.objects.entry(uid.to_owned()).or_default();
        if !object.is_removed && (is_deleted || is_last_version(text(&request["verb"]), body)) {
            (object.is_removed, object.is_removal_new) = (true, is_by_controller);
        }
        let Ok(resource_version) = text(&metadata["resourceVersion"]).parse() else { return };
        if let Some(kind) = body["kind"].as_str().filter(|kind| *kind != "PartialObjectMetadata") {
            // The name of a VolumeAttachment is a hash.
            let scope =
                if kind == "VolumeAttachment" { text(&body["spec"]["nodeName"]).into() } else { scope(metadata) };
            (object.scope, object.kind) = (scope, kind.to_owned());
            object.name = fields::generalize(text(&metadata["name"]));
        }
        // A write without effect returns the version of an earlier writer.
        let version = object.versions.entry(resource_version);
        version.or_insert_with(|| Version { is_by_controller, fields: fields::of(body) }).is_by_controller &=
            is_by_controller;
    }
}

impl Object {
    fn describe(&self, case: &str) -> Option<Vec<String>> {
        let is_elsewhere = self.scope.strip_suffix('/').is_some_and(|namespace| namespace != case);
        let title = format!("{} {}{}", self.kind, if is_elsewhere { &self.scope } else { "" }, self.name);
        let (first, last) = (self.versions.values().next()?, self.versions.values().last()?);
        let is_created = self.reported == 0 && first.is_by_controller;
        if self.is_removed {
            let verb = if is_created { "created and deleted" } else { "deleted" };
            return (self.is_removal_new || is_created).then(|| vec![format!("{verb} {title}")]);
        }
        let mut block = vec![format!("{} {title}", if is_created { "created" } else { "changed" })];
        block.extend(fields::difference(&self.without_controllers(), &last.fields));
        (is_created || block.len() > 1).then_some(block)
    }

    /// The fields that the object would have if no controller had written it since the last outcome.
    fn without_controllers(&self) -> Fields {
        let empty = Fields::new();
        let mut previous = self.versions.get(&self.reported).map_or(&empty, |version| &version.fields);
        let mut fields = previous.clone();
        for (_, version) in self.versions.range(self.reported + 1..) {
            if !version.is_by_controller {
                fields.retain(|field| !previous.contains(field) || version.fields.contains(field));
                fields.extend(version.fields.difference(previous).cloned());
            }
            previous = &version.fields;
        }
        fields
    }
}

/// True if the request has removed the object: it is deleted, and neither a finalizer nor a grace period keeps it.
fn is_last_version(verb: &str, object: &Value) -> bool {
    let metadata = &object["metadata"];
    (verb.starts_with("delete") || metadata["deletionTimestamp"].is_string())
        && metadata["finalizers"][0].is_null()
        && object["spec"]["finalizers"][0].is_null()
        && metadata["deletionGracePeriodSeconds"].as_u64().unwrap_or_default() == 0
}

fn scope(reference: &Value) -> String {
    match text(&reference["namespace"]) {
        "" => text(&reference["name"]).to_owned(),
        namespace => format!("{namespace}/"),
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
