//! Compares the CPU time of creates that should cost nearly the same: a ConfigMap, a custom object with the same fields, one with a
//! CEL rule, and a ConfigMap that a ValidatingAdmissionPolicy checks.
//!
//! The kinds take turns in short rounds. In one long phase each, background work such as a flush of the store or the preparation of a
//! log segment would count for one kind only.

use super::{Arguments, Subject, collections, connect};
use crate::connection::{Connection, JSON};
use crate::objects::{self, name};
use crate::phase::{Phase, Request};
use crate::report::compared_with_goal;
use anyhow::{Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use serde_json::json;

/// Goal for the additional CPU time of a custom object, in percent of that of a ConfigMap.
const CUSTOM_PERCENT_GOAL: f64 = 20.0;
/// Goal for the additional CPU time of a rule or a policy, in microseconds.
const EXPRESSION_GOAL: f64 = 20.0;
/// A multiple of the number of kinds, so that each is the first equally often.
const ROUNDS: u64 = 12;
const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
const BINDINGS: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";
/// Name of the policy and of its binding.
const POLICY: &str = "load";
/// The policy denies ConfigMaps with a value of this length.
const DENIED_BYTES: usize = 500_000;

/// Returns false if a request failed.
pub(super) async fn run(subject: &Subject, arguments: &Arguments) -> Result<bool> {
    let [config_maps, plain, checked, ..] = collections();
    let create = |path: &str, body: fn(u64, usize) -> Bytes| Request {
        method: Method::POST,
        path: path.to_owned(),
        accept: JSON,
        body,
    };
    let config_map = create(&config_maps, |at, bytes| objects::config_map(&name(at), bytes));
    // The flag is true if the policy exists during the requests.
    let kinds = [
        (config_map.clone(), false),
        (create(&plain, |at, bytes| objects::custom("Plain", &name(at), bytes)), false),
        (create(&checked, |at, bytes| objects::custom("Check", &name(at), bytes)), false),
        (config_map, true),
    ];
    // The earlier phases have used the names below `first`.
    let (count, mut first) = (arguments.creates.div_ceil(4), arguments.creates);
    let (connections, _drivers) = connect(&subject.server, arguments).await?;
    let (mut connection, mut microseconds) = (connections[0].clone(), [0.0_f64; 4]);
    for round in 0..ROUNDS {
        for turn in 0..kinds.len() {
            let at = (round as usize + turn) % kinds.len();
            let (request, has_policy) = &kinds[at];
            if *has_policy {
                add_policy(&mut connection, &config_maps).await?;
            }
            let phase = Phase::new("create", count, arguments.clients, request.clone()).starting_at(first);
            let outcome = phase.run(&subject.server, &connections, arguments.value_bytes).await?;
            if !outcome.is_whole() {
                return Ok(false);
            }
            microseconds[at] += outcome.cpu_microseconds() / ROUNDS as f64;
            first += count;
            if *has_policy {
                remove_policy(&mut connection).await?;
            }
        }
    }
    let [config_map, custom, with_rule, with_policy] = microseconds;
    println!(
        "creates in {ROUNDS} alternating rounds of {count}, CPU us: ConfigMap {config_map:.1}, custom object {custom:.1}"
    );
    let percent = (custom / config_map - 1.0) * 100.0;
    println!("  a custom object adds, in percent: {}", compared_with_goal(percent, CUSTOM_PERCENT_GOAL));
    println!("  a CEL rule adds, in us: {}", compared_with_goal(with_rule - custom, EXPRESSION_GOAL));
    println!("  a policy adds, in us: {}", compared_with_goal(with_policy - config_map, EXPRESSION_GOAL));
    Ok(true)
}

/// Creates a policy for ConfigMaps, and checks that it is in effect.
async fn add_policy(connection: &mut Connection, config_maps: &str) -> Result<()> {
    let rule =
        json!({ "operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"] });
    let expression = format!("!has(object.data.value) || object.data.value.size() < {DENIED_BYTES}");
    let policy =
        json!({ "matchConstraints": { "resourceRules": [rule] }, "validations": [{ "expression": expression }] });
    let binding = json!({ "policyName": POLICY, "validationActions": ["Deny"] });
    for (path, spec) in [(POLICIES, policy), (BINDINGS, binding)] {
        let object = json!({ "metadata": { "name": POLICY }, "spec": spec });
        connection.count(Method::POST, path, JSON, object.to_string().into()).await?;
    }
    let (status, _) = connection.fetch(Method::POST, config_maps, objects::config_map("denied", DENIED_BYTES)).await?;
    ensure!(status == StatusCode::UNPROCESSABLE_ENTITY, "a ConfigMap that the policy denies got {status}");
    Ok(())
}

async fn remove_policy(connection: &mut Connection) -> Result<()> {
    for path in [BINDINGS, POLICIES] {
        connection.count(Method::DELETE, &format!("{path}/{POLICY}"), JSON, Bytes::new()).await?;
    }
    Ok(())
}
