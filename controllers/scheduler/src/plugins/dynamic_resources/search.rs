//! Assigns the devices of one node to the requests of a pod, by backtracking. Pure, except for a time limit.

use super::State;
use super::inventory::{CounterId, Inventory, Offer};
use super::request::Request;
use super::selector::{Selector, Variable};
use crate::framework::Rejection;
use api_client::Key;
use api_client::devices::{rule_selects, tolerates};
use api_client::selector::NODE_NAME;
use api_machinery::cel::{Budget, EvalError, REQUEST_COST_MAX};
use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceClaim, DeviceRequestAllocationResult,
};
use kube::ResourceExt;
use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Limit of the API for the devices of a claim.
const CLAIM_DEVICES_MAX: usize = 32;
/// Devices of all claims of a pod. Each takes a frame of the stack.
const POD_DEVICES_MAX: usize = 256;
/// Comparisons of devices for one node, and for all nodes of a cycle. The search can take exponential time, while other pods wait.
const NODE_STEPS_MAX: usize = 500_000;
const CYCLE_STEPS_MAX: usize = 5_000_000;
/// Time for the selectors of a cycle. Their cost limit normally ends them after 0.2 s.
const SELECTOR_TIME_MAX: Duration = Duration::from_secs(3);
const TIMED_OUT: &str = "timed out trying to allocate devices";

/// The work that the searches of one cycle have done.
#[derive(Debug)]
pub(super) struct Limits {
    cel: Budget,
    steps: AtomicUsize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { cel: Budget::strict(REQUEST_COST_MAX).with_time_max(SELECTOR_TIME_MAX), steps: AtomicUsize::new(0) }
    }
}

/// The required result of a search. Allocations copy the configuration of the claims, so they are built only for the selected node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    Rank,
    Allocations,
}

pub(super) struct Solution {
    /// One for each pending claim; empty for [`Goal::Rank`].
    pub(super) allocations: Vec<AllocationResult>,
    /// Sum of the positions of the selected alternatives. Lower is better.
    pub(super) rank: i64,
}

pub(super) fn solve(state: &State, inventory: &Inventory, node: &str, goal: Goal) -> Result<Solution, Rejection> {
    let counters = HashMap::new();
    let mut search = Search {
        state,
        inventory,
        counters,
        candidates: HashMap::new(),
        chosen: Vec::new(),
        rank: 0,
        steps: 0,
        is_impossible: false,
    };
    if !search.satisfy(0)? {
        let reason = if inventory.has_invalid_pool {
            "invalid resource pools were encountered"
        } else {
            "cannot allocate all claims"
        };
        return Err(Rejection::unresolvable(reason));
    }
    let claims = if goal == Goal::Allocations { state.pending.len() } else { 0 };
    Ok(Solution { allocations: (0..claims).map(|claim| search.allocation(claim, node)).collect(), rank: search.rank })
}

/// An available device that no selector of a request excludes.
struct Candidate<'a> {
    offer: &'a Offer<'a>,
    /// True if a selector has an error. As in kube-scheduler, that matters only if the search reaches the device.
    has_error: bool,
}

struct Search<'a> {
    state: &'a State,
    inventory: &'a Inventory<'a>,
    /// The remaining amounts of the counters from which the search has drawn.
    counters: HashMap<CounterId<'a>, i128>,
    /// Candidates by position of request and alternative.
    candidates: HashMap<(usize, usize), Rc<[Candidate<'a>]>>,
    chosen: Vec<(&'a Request, &'a Offer<'a>)>,
    rank: i64,
    steps: usize,
    /// True if a request has too few candidates. They do not depend on earlier choices, so backtracking cannot help.
    is_impossible: bool,
}

impl<'a> Search<'a> {
    /// Chooses devices for the requests from this position on. After false, the choices are as before.
    fn satisfy(&mut self, position: usize) -> Result<bool, Rejection> {
        let Some(alternatives) = self.state.requests.get(position) else { return Ok(true) };
        let mut has_enough = false;
        for (rank, request) in alternatives.iter().enumerate() {
            let candidates = match self.candidates.get(&(position, rank)) {
                Some(known) => Rc::clone(known),
                None => self.find_candidates(request)?.into(),
            };
            self.candidates.insert((position, rank), Rc::clone(&candidates));
            let count = request.count.unwrap_or(candidates.len().max(1));
            has_enough |= count <= candidates.len();
            let count_max =
                (CLAIM_DEVICES_MAX - self.of_claim(request.claim).count()).min(POD_DEVICES_MAX - self.chosen.len());
            if count.saturating_add(request.later_count) <= count_max
                && self.choose(position, request, &candidates, count)?
            {
                self.rank += rank as i64;
                return Ok(true);
            }
        }
        self.is_impossible |= !has_enough;
        Ok(false)
    }

    /// Tries each subset of `count` candidates, and continues with the next request.
    fn choose(
        &mut self,
        position: usize,
        request: &'a Request,
        candidates: &[Candidate<'a>],
        count: usize,
    ) -> Result<bool, Rejection> {
        if count == 0 {
            return self.satisfy(position + 1);
        }
        for (index, &Candidate { offer, has_error }) in candidates.iter().enumerate() {
            if self.is_impossible {
                break;
            }
            if has_error {
                self.charge(self.chosen.len())?;
                if !self.is_chosen(request, offer) {
                    // Evaluates the selectors again for their error, whose message can be too long to keep for each device.
                    self.matches(request, offer)?;
                }
                continue;
            }
            if index + count > candidates.len() || !self.fits(request, offer)? {
                continue;
            }
            self.charge(offer.device.consumes_counters.iter().flatten().map(|set| set.counters.len()).sum())?;
            self.chosen.push((request, offer));
            if self.consume(request, offer, 1) && self.choose(position, request, &candidates[index + 1..], count - 1)? {
                return Ok(true);
            }
            self.consume(request, offer, -1);
            self.chosen.pop();
        }
        Ok(false)
    }

    /// A request for all matching devices has no candidates if one of them is unavailable or unknown.
    fn find_candidates(&mut self, request: &Request) -> Result<Vec<Candidate<'a>>, Rejection> {
        let (mut candidates, needs_all) = (Vec::new(), request.count.is_none());
        for offer in &self.inventory.offers {
            self.charge(1 + self.state.rules.len())?;
            let is_available = self.is_available(request, offer);
            if !is_available && !needs_all {
                continue;
            }
            match self.matches(request, offer) {
                Ok(false) => {}
                Ok(true) if needs_all && (!is_available || self.inventory.is_incomplete) => return Ok(Vec::new()),
                Err(rejection) if needs_all || !rejection.is_error => return Err(rejection),
                outcome => candidates.push(Candidate { offer, has_error: outcome.is_err() }),
            }
        }
        Ok(candidates)
    }

    fn matches(&mut self, request: &Request, offer: &Offer) -> Result<bool, Rejection> {
        if request.selectors.is_empty() {
            return Ok(true);
        }
        self.charge(Variable::steps(offer))?;
        let variable = Variable::of(offer);
        for (position, selector) in request.selectors.iter().enumerate() {
            self.charge(Selector::STEPS)?;
            match selector.matches(&variable, &self.state.limits.cel) {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                // The budget is that of the cycle. The nodes that were found so far remain feasible.
                Err(EvalError::Budget) => return Err(Rejection::unresolvable(TIMED_OUT)),
                Err(error) => return Err(self.selector_error(request, position, offer, &error)),
            }
        }
        Ok(true)
    }

    fn selector_error(&self, request: &Request, position: usize, offer: &Offer, error: &EvalError) -> Rejection {
        let of_class = request.class.spec.iter().flat_map(|spec| &spec.selectors).flatten().count();
        let source = match position.checked_sub(of_class) {
            None => format!("class {}: selector #{position}", request.class.name_any()),
            Some(own) => format!("claim {}: selector #{own}", Key::of(self.state.pending[request.claim].as_ref())),
        };
        let (driver, pool, device) = offer.id();
        Rejection::error(format!("{source}: CEL runtime error: {error} (device {driver}/{pool}/{device})"))
    }

    /// True if the device was chosen for a request that cannot share it with this one.
    fn is_chosen(&self, request: &Request, offer: &Offer) -> bool {
        let excludes = |other: &Request| other.claim == request.claim || !other.is_admin && !request.is_admin;
        self.chosen.iter().any(|(other, taken)| std::ptr::eq(taken.device, offer.device) && excludes(other))
    }

    fn is_available(&self, request: &Request, offer: &Offer) -> bool {
        let of_rules =
            self.state.rules.iter().filter(|rule| rule_selects(rule, offer.id())).map(|rule| &rule.spec.taint);
        let taints = offer.device.taints.iter().flatten().chain(of_rules);
        let mut taints = taints.filter(|taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute"));
        (request.is_admin || !offer.is_used)
            && offer.device.binding_conditions.as_ref().is_none_or(Vec::is_empty)
            && taints.all(|taint| request.tolerations.iter().flatten().any(|toleration| tolerates(toleration, taint)))
    }

    /// True if the device is not chosen yet, and meets the constraints of the claim together with the chosen ones.
    fn fits(&mut self, request: &Request, offer: &Offer) -> Result<bool, Rejection> {
        let constraints = self.spec(request.claim).and_then(|spec| spec.constraints.as_deref()).unwrap_or_default();
        self.charge((1 + self.chosen.len()) * (1 + constraints.len()))?;
        if self.is_chosen(request, offer) {
            return Ok(false);
        }
        Ok(constraints.iter().filter(|one| request.is_among(one.requests.as_deref())).all(|constraint| {
            let Some(name) = constraint.match_attribute.as_ref().or(constraint.distinct_attribute.as_ref()) else {
                return false;
            };
            let mut others =
                self.of_claim(request.claim).filter(|(other, _)| other.is_among(constraint.requests.as_deref()));
            let own = offer.attribute(name);
            own.is_some()
                && others.all(|(_, other)| (other.attribute(name) == own) == constraint.match_attribute.is_some())
        }))
    }

    /// Draws from the counters of a device (`sign` 1) or restores them (-1). False if one is overdrawn.
    fn consume(&mut self, request: &Request, offer: &Offer<'a>, sign: i128) -> bool {
        let mut suffices = true;
        for (counter, amount) in offer.consumption().filter(|_| !request.is_admin) {
            let left = self.counters.entry(counter).or_insert_with(|| offer.pool.left(counter));
            *left -= sign * amount;
            suffices &= *left >= 0;
        }
        suffices
    }

    fn charge(&mut self, steps: usize) -> Result<(), Rejection> {
        self.steps += steps;
        if self.state.limits.steps.fetch_add(steps, Ordering::Relaxed) > CYCLE_STEPS_MAX || self.steps > NODE_STEPS_MAX
        {
            return Err(Rejection::unresolvable(TIMED_OUT));
        }
        Ok(())
    }

    fn spec(&self, claim: usize) -> Option<&'a DeviceClaim> {
        self.state.pending[claim].spec.as_ref()?.devices.as_ref()
    }

    fn of_claim(&self, claim: usize) -> impl Iterator<Item = (&'a Request, &'a Offer<'a>)> {
        self.chosen.iter().copied().filter(move |(request, _)| request.claim == claim)
    }

    fn allocation(&self, claim: usize, node: &str) -> AllocationResult {
        let results = self.of_claim(claim).map(|(request, offer)| DeviceRequestAllocationResult {
            request: request.name.clone(),
            driver: offer.slice.driver.clone(),
            pool: offer.slice.pool.name.clone(),
            device: offer.device.name.clone(),
            admin_access: request.is_admin.then_some(true),
            tolerations: request.tolerations.clone(),
            ..DeviceRequestAllocationResult::default()
        });
        let (mut requests, offers): (Vec<_>, Vec<_>) = self.of_claim(claim).unzip();
        requests.dedup_by(|left, right| left.name == right.name);
        let devices = DeviceAllocationResult {
            results: Some(results.collect()),
            config: Some(configuration(self.spec(claim), &requests)),
        };
        AllocationResult { devices: Some(devices), node_selector: reach(&offers, node), allocation_timestamp: None }
    }
}

/// Parameters for the drivers: first those of the classes, then those of the claim, which override them.
fn configuration(claim: Option<&DeviceClaim>, requests: &[&Request]) -> Vec<DeviceAllocationConfiguration> {
    let mut all = Vec::new();
    let mut add = |source: &str, opaque, requests| {
        all.push(DeviceAllocationConfiguration { source: source.to_owned(), opaque, requests })
    };
    // Requests of one class share its entries, whose number the API limits.
    let mut classes = HashSet::new();
    for class in
        requests.iter().map(|request| &request.class).filter(|class| classes.insert(class.metadata.name.clone()))
    {
        let users = requests.iter().filter(|request| request.class.metadata.name == class.metadata.name);
        let names: Vec<String> = users.map(|request| request.name.clone()).collect();
        for config in class.spec.iter().flat_map(|spec| spec.config.iter().flatten()) {
            add("FromClass", config.opaque.clone(), Some(names.clone()));
        }
    }
    for config in claim.iter().flat_map(|claim| claim.config.iter().flatten()) {
        if requests.iter().any(|request| request.is_among(config.requests.as_deref())) {
            add("FromClaim", config.opaque.clone(), config.requests.clone());
        }
    }
    all
}

/// The nodes that reach all of the devices; `None` for all nodes.
fn reach(offers: &[&Offer], node: &str) -> Option<NodeSelector> {
    let (mut fields, mut expressions) = (Vec::new(), Vec::new());
    if offers.iter().any(|offer| offer.node_name().is_some() || offer.device.binds_to_node == Some(true)) {
        fields.push(NodeSelectorRequirement {
            key: NODE_NAME.to_owned(),
            operator: "In".to_owned(),
            values: Some(vec![node.to_owned()]),
        });
    } else {
        // The selector of a device has exactly one term.
        for term in offers.iter().filter_map(|offer| offer.node_selector()?.node_selector_terms.first()) {
            fields.extend(term.match_fields.iter().flatten().cloned());
            expressions.extend(term.match_expressions.iter().flatten().cloned());
        }
    }
    let [match_fields, match_expressions] =
        [fields, expressions].map(|list| Some(list).filter(|list| !list.is_empty()));
    let term = NodeSelectorTerm { match_fields, match_expressions };
    (term != NodeSelectorTerm::default()).then(|| NodeSelector { node_selector_terms: vec![term] })
}
