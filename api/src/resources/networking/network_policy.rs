//! NetworkPolicy: the traffic that a group of pods may send and receive. The network of the cluster enforces it.

use crate::registry::strategy::{Column, Cx, KindInfo, Strategy};
use crate::resources::lifecycle::{bump_generation, set_generation};
use crate::resources::value::{child, default_absent, has, int, items_mut, list, name, set, text, texts};
use crate::resources::{cells, check};
use api_machinery::addresses::parse_cidr;
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::selector::validate_label_selector;
use jiff::Timestamp;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The lists of rules, and the field with the other ends of each rule.
const RULES: [(&str, &str); 2] = [("ingress", "from"), ("egress", "to")];

static INFO: KindInfo = KindInfo {
    short_names: &["netpol"],
    ..KindInfo::namespaced("networking.k8s.io", "NetworkPolicy", "networkpolicies", "networkpolicy")
};

#[derive(Debug)]
pub struct NetworkPolicy;

impl Strategy for NetworkPolicy {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        let Some(spec) = child(object, "spec") else { return };
        default_absent(spec, "podSelector", json!({}));
        for (direction, _) in RULES {
            for rule in items_mut(spec, direction) {
                items_mut(rule, "ports").for_each(|port| default_absent(port, "protocol", "TCP"));
            }
        }
        if list(spec, "policyTypes").is_empty() {
            let types = if list(spec, "egress").is_empty() { json!(["Ingress"]) } else { json!(["Ingress", "Egress"]) };
            set(spec, "policyTypes", types);
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        set_generation(object, 1);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        bump_generation(new, old, &["spec"]);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        validate(&object["spec"], None)
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        validate(&new["spec"], Some(&old["spec"]))
    }

    fn warnings(&self, object: &Value, _old: Option<&Value>) -> Vec<String> {
        let mut warnings = Vec::new();
        for (direction, peers) in RULES {
            for (at, rule) in list(&object["spec"], direction).iter().enumerate() {
                for (index, peer) in list(rule, peers).iter().enumerate() {
                    let (block, path) = (&peer["ipBlock"], format!("spec.{direction}[{at}].{peers}[{index}].ipBlock"));
                    check::ipv6_notation(text(block, "cidr"), format_args!("{path}.cidr"), &mut warnings);
                    for (index, range) in texts(block, "except").enumerate() {
                        check::ipv6_notation(range, format_args!("{path}.except[{index}]"), &mut warnings);
                    }
                }
            }
        }
        warnings
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[Column::NAME, Column::new("Pod-Selector", "string"), Column::AGE];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object).into(), cells::selector(&object["spec"]["podSelector"]).into(), cells::age(object, now)]
    }
}

/// Values of the stored policy that an update may keep although they are invalid.
struct Stored<'a> {
    /// The stored selector of pods if it is invalid. A valid one is left out, so that it is not validated again for each peer.
    selector: Option<&'a Value>,
    ranges: BTreeSet<&'a str>,
}

fn validate(spec: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    let is_invalid = |selector: &&Value| !validate_label_selector(Some(selector), &Path::root("")).is_empty();
    let stored = Stored {
        selector: old.map(|old| &old["podSelector"]).filter(is_invalid),
        ranges: old.into_iter().flat_map(blocks).flat_map(ranges_of).collect(),
    };
    let path = Path::root("spec");
    check::label_selector_update(&spec["podSelector"], stored.selector, &path.child("podSelector"), &mut errors);
    let mut missing = ErrorList::new();
    for (direction, peers) in RULES {
        for (index, rule) in list(spec, direction).iter().enumerate() {
            let path = path.child(direction).index(index);
            for (index, port) in list(rule, "ports").iter().enumerate() {
                validate_port(port, &path.child("ports").index(index), &mut errors);
            }
            for (index, peer) in list(rule, peers).iter().enumerate() {
                let path = path.child(peers).index(index);
                validate_peer(peer, &stored, &path, &mut errors);
                if has(peer, "ipBlock") {
                    check::required(text(&peer["ipBlock"], "cidr"), &path.child("ipBlock").child("cidr"), &mut missing);
                }
            }
        }
    }
    let types = path.child("policyTypes");
    if list(spec, "policyTypes").len() > 2 {
        let text = "may not specify more than two policyTypes";
        errors.push(Error::invalid(&types, spec["policyTypes"].clone(), text));
    } else {
        for (index, kind) in texts(spec, "policyTypes").enumerate() {
            check::one_of(kind, &["Ingress", "Egress"], &types.index(index), &mut errors);
        }
    }
    errors.append(missing);
    errors
}

fn blocks(spec: &Value) -> impl Iterator<Item = &Value> {
    let rules = RULES
        .into_iter()
        .flat_map(move |(direction, peers)| list(spec, direction).iter().flat_map(move |rule| list(rule, peers)));
    rules.filter(|peer| has(peer, "ipBlock")).map(|peer| &peer["ipBlock"])
}

fn ranges_of(block: &Value) -> impl Iterator<Item = &str> {
    std::iter::once(text(block, "cidr")).chain(texts(block, "except"))
}

fn validate_port(port: &Value, path: &Path, errors: &mut ErrorList) {
    if has(port, "protocol") {
        check::one_of(text(port, "protocol"), &["TCP", "UDP", "SCTP"], &path.child("protocol"), errors);
    }
    let (end, end_path) = (int(port, "endPort"), path.child("endPort"));
    match (&port["port"], end) {
        (Value::Null, Some(end)) => {
            errors.push(Error::invalid(&end_path, end, "may not be specified when `port` is not specified"));
        }
        (Value::Null, None) => {}
        (Value::String(_), Some(end)) => {
            errors.push(Error::invalid(&end_path, end, "may not be specified when `port` is non-numeric"));
            check::port(&port["port"], &path.child("port"), errors);
        }
        (number, end) => {
            check::port(number, &path.child("port"), errors);
            let Some(end) = end else { return };
            // As in kube-apiserver, the shown value is that of `port`.
            if number.as_i64().is_some_and(|first| end < first) {
                errors.push(Error::invalid(&end_path, number.clone(), "must be greater than or equal to `port`"));
            }
            check::port_number(end, &end_path, errors);
        }
    }
}

fn validate_peer(peer: &Value, stored: &Stored<'_>, path: &Path, errors: &mut ErrorList) {
    let selectors = ["podSelector", "namespaceSelector"];
    for key in selectors.into_iter().filter(|key| has(peer, key)) {
        check::label_selector_update(&peer[key], stored.selector, &path.child(key), errors);
    }
    let selector_count = selectors.iter().filter(|key| has(peer, key)).count();
    if has(peer, "ipBlock") {
        validate_block(&peer["ipBlock"], stored, &path.child("ipBlock"), errors);
        if selector_count > 0 {
            errors.push(Error::forbidden(path, "may not specify both ipBlock and another peer"));
        }
    } else if selector_count == 0 {
        errors.push(Error::required(path, "must specify a peer"));
    }
}

fn validate_block(block: &Value, stored: &Stored<'_>, path: &Path, errors: &mut ErrorList) {
    let mut check_range = |value: &str, path: &Path| {
        if !stored.ranges.contains(value) {
            check::cidr(value, path, errors);
        }
        parse_cidr(value)
    };
    let cidr = text(block, "cidr");
    if cidr.is_empty() {
        return;
    }
    let Some(all) = check_range(cidr, &path.child("cidr")) else { return };
    let mut outside = ErrorList::new();
    for (index, except) in texts(block, "except").enumerate() {
        let path = path.child("except").index(index);
        if let Some(range) = check_range(except, &path)
            && (!all.contains(&range.addr()) || all.prefix_len() >= range.prefix_len())
        {
            outside.push(Error::invalid(&path, except, "must be a strict subset of `cidr`"));
        }
    }
    errors.append(outside);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{created, errors_of, messages, row, updated};

    fn policy(spec: Value) -> Value {
        json!({"metadata": {"name": "a", "namespace": "b", "creationTimestamp": "2026-01-01T00:00:00Z"}, "spec": spec})
    }

    // proves: AG-06
    #[test]
    fn policy_types_depend_on_the_rules() {
        let spec = created(&NetworkPolicy, policy(json!({"egress": [{"ports": [{"port": 53}]}]})))["spec"].clone();
        assert_eq!(spec["policyTypes"], json!(["Ingress", "Egress"]));
        assert_eq!(spec["egress"][0]["ports"][0]["protocol"], "TCP");
        assert_eq!(
            created(&NetworkPolicy, policy(json!({})))["spec"],
            json!({"podSelector": {}, "policyTypes": ["Ingress"]})
        );
    }

    // proves: AG-06
    #[test]
    fn ports_peers_and_ranges_are_validated() {
        let from = |peer: Value| json!({"ingress": [{"from": [peer]}]});
        let port = |port: Value| json!({"ingress": [{"ports": [port]}]});
        let cases = [
            (port(json!({"port": 80, "endPort": 90})), ""),
            (
                port(json!({"port": 80, "endPort": 70})),
                "spec.ingress[0].ports[0].endPort: Invalid value: 80: must be greater than or equal to `port`",
            ),
            (
                port(json!({"port": "http", "endPort": 70})),
                "spec.ingress[0].ports[0].endPort: Invalid value: 70: may not be specified when `port` is non-numeric",
            ),
            (from(json!({})), "spec.ingress[0].from[0]: Required value: must specify a peer"),
            (from(json!({"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}})), ""),
            (
                from(json!({"ipBlock": {"cidr": "10.0.0.0/8", "except": ["11.0.0.0/16"]}})),
                "spec.ingress[0].from[0].ipBlock.except[0]: Invalid value: \"11.0.0.0/16\": must be a strict subset of `cidr`",
            ),
            (
                from(json!({"podSelector": {}, "ipBlock": {}})),
                "spec.ingress[0].from[0]: Forbidden: may not specify both ipBlock and another peer; \
                 spec.ingress[0].from[0].ipBlock.cidr: Required value",
            ),
            (
                json!({"policyTypes": ["In"]}),
                "spec.policyTypes[0]: Unsupported value: \"In\": supported values: \"Ingress\", \"Egress\"",
            ),
        ];
        for (spec, wanted) in cases {
            assert_eq!(errors_of(&NetworkPolicy, policy(spec.clone())).join("; "), wanted, "{spec}");
        }
    }

    // proves: AG-06
    #[test]
    fn an_update_keeps_invalid_ranges_of_the_stored_policy() {
        let block = |cidr: &str| policy(json!({"egress": [{"to": [{"ipBlock": {"cidr": cidr}}]}]}));
        let old = created(&NetworkPolicy, block("10.0.0.1/8"));
        let check = |cidr| messages(NetworkPolicy.validate_update(&updated(&NetworkPolicy, block(cidr), &old), &old));
        assert_eq!(check("10.0.0.1/8"), [""; 0]);
        assert_eq!(
            check("10.0.0.2/8"),
            [
                "spec.egress[0].to[0].ipBlock.cidr: Invalid value: \"10.0.0.2/8\": must not have bits set beyond the prefix length"
            ]
        );
    }

    #[test]
    fn an_update_cannot_add_an_empty_exception() {
        let to = |peer: Value| policy(json!({"egress": [{"to": [peer]}]}));
        let old = created(&NetworkPolicy, to(json!({"podSelector": {}})));
        let new = updated(&NetworkPolicy, to(json!({"ipBlock": {"cidr": "10.0.0.0/8", "except": [""]}})), &old);
        assert_eq!(
            messages(NetworkPolicy.validate_update(&new, &old)),
            ["spec.egress[0].to[0].ipBlock.except[0]: Invalid value: \"\": must be a valid CIDR value, \
              (e.g. 10.9.8.0/24 or 2001:db8::/64)"]
        );
    }

    // proves: AG-06, AM-30
    #[test]
    fn a_row_shows_the_selector() {
        let at = "2026-01-01T00:00:01Z";
        assert_eq!(row(&NetworkPolicy, &policy(json!({"podSelector": {}})), at), "a | <none> | 1s");
        let selected = policy(json!({"podSelector": {"matchLabels": {"app": "db"}}}));
        assert_eq!(row(&NetworkPolicy, &selected, at), "a | app=db | 1s");
    }

    /// Takes hours if the stored selector is validated again for each peer.
    #[test]
    fn an_update_with_many_peers_is_validated_in_linear_time() {
        let labels: Value = (0..30_000).map(|index| (format!("l{index}"), "a")).collect();
        let old = created(&NetworkPolicy, policy(json!({"podSelector": {"matchLabels": labels}})));
        let new = policy(json!({"ingress": [{"from": vec![json!({"podSelector": {}}); 30_000]}]}));
        assert_eq!(messages(NetworkPolicy.validate_update(&updated(&NetworkPolicy, new, &old), &old)), [""; 0]);
    }
}
