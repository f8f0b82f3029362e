//! A node as filters see it: the node of the snapshot, plus and minus the pods of a trial placement.
//!
//! Preemption asks whether a pod would fit without certain pods, and nominated pods count as if they were running. A view
//! records these differences and the resulting sums; the node and the counts per topology are not copied.

use crate::node_info::NodeInfo;
use crate::plugins::node_volume_limits::CsiVolume;
use crate::pod_info::{PodInfo, Resources};
use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};

#[derive(Debug)]
pub struct NodeView<'a> {
    /// The node without the differences.
    pub info: &'a NodeInfo,
    /// Position in the snapshot.
    pub position: usize,
    trial: Option<Box<Trial<'a>>>,
}

#[derive(Debug)]
struct Trial<'a> {
    /// Added (1) and removed (-1) pods by uid.
    differences: BTreeMap<&'a str, (&'a PodInfo, i64)>,
    /// Without extended resources, of which each pod can have thousands.
    requested: Resources,
    /// The extended resources that were asked for: the number of counted changes, and the sum after them.
    extended: RefCell<HashMap<String, (usize, i64)>>,
    pod_count: i64,
    /// All additions and removals, in their order.
    changes: Vec<(&'a PodInfo, i64)>,
    /// By the id of a query. Preemption asks for them again after each change of the trial.
    tallies: RefCell<HashMap<usize, Tally<'a>>>,
    volumes: RefCell<Volumes<'a>>,
}

/// The weights of a trial's changes for one query.
#[derive(Debug, Default)]
struct Tally<'a> {
    /// Number of the changes in `sum`.
    counted: usize,
    sum: i64,
    /// By the uid of a pod.
    weights: HashMap<&'a str, i64>,
    /// Sum over the pods of the node without the changes.
    of_node: Option<i64>,
}

/// The CSI volumes of the pods in a trial.
#[derive(Debug, Default)]
struct Volumes<'a> {
    /// Number of entries that `uses` includes, out of the node's pods followed by [`Trial::changes`].
    counted: usize,
    /// Number of uses of each volume, never 0.
    uses: BTreeMap<CsiVolume, i64>,
    /// By uid. A pod must remove the volumes that it added, even if its claims have changed since.
    of_pods: HashMap<&'a str, Vec<CsiVolume>>,
}

impl<'a> NodeView<'a> {
    pub fn new(info: &'a NodeInfo, position: usize) -> Self {
        Self { info, position, trial: None }
    }

    /// Adds a pod that is not in the view.
    pub fn add(&mut self, pod: &'a PodInfo) {
        self.change(pod, 1);
    }

    /// Removes a pod that is in the view.
    pub fn remove(&mut self, pod: &'a PodInfo) {
        self.change(pod, -1);
    }

    /// Added (1) and removed (-1) pods.
    pub fn differences(&self) -> impl Iterator<Item = (&'a PodInfo, i64)> {
        self.trial.iter().flat_map(|trial| trial.differences.values().copied())
    }

    /// The weights of the added pods minus those of the removed ones. `weigh` is called once for each pod and `query`.
    /// `query` identifies `weigh`: the same number must not stand for another function while this view exists.
    pub fn weigh_differences(&self, query: usize, weigh: impl Fn(&PodInfo) -> i64) -> i64 {
        let Some(trial) = &self.trial else { return 0 };
        let mut tallies = trial.tallies.borrow_mut();
        let tally = tallies.entry(query).or_default();
        for &(pod, sign) in &trial.changes[tally.counted..] {
            let weight = *tally.weights.entry(pod.uid()).or_insert_with(|| weigh(pod));
            tally.sum += sign * weight;
        }
        tally.counted = trial.changes.len();
        tally.sum
    }

    /// The sum of the weights of all pods in the view. The arguments are those of [`Self::weigh_differences`].
    pub fn weigh_pods(&self, query: usize, weigh: impl Fn(&PodInfo) -> i64) -> i64 {
        let sum = || self.info.pods.values().map(|pod| weigh(pod)).sum::<i64>();
        let Some(trial) = &self.trial else { return sum() };
        let of_node = *trial.tallies.borrow_mut().entry(query).or_default().of_node.get_or_insert_with(sum);
        of_node + self.weigh_differences(query, weigh)
    }

    /// Calls `read` with a map whose keys are the CSI volumes in use. A trial calls `of_pod` only once for each pod.
    pub fn read_volumes<T>(
        &self,
        of_pod: impl Fn(&PodInfo) -> Vec<CsiVolume>,
        read: impl FnOnce(&BTreeMap<CsiVolume, i64>) -> T,
    ) -> T {
        let Some(trial) = &self.trial else {
            let uses: BTreeMap<CsiVolume, i64> = self.pods().flat_map(of_pod).map(|volume| (volume, 1)).collect();
            return read(&uses);
        };
        let mut volumes = trial.volumes.borrow_mut();
        let Volumes { counted, uses, of_pods } = &mut *volumes;
        let of_node = self.info.pods.values().map(|pod| (&**pod, 1_i64));
        for (pod, sign) in of_node.chain(trial.changes.iter().copied()).skip(*counted) {
            for volume in of_pods.entry(pod.uid()).or_insert_with(|| of_pod(pod)).iter() {
                let count = uses.entry(volume.clone()).or_default();
                *count += sign;
                if *count == 0 {
                    uses.remove(volume);
                }
            }
            *counted += 1;
        }
        read(uses)
    }

    pub fn is_trial(&self) -> bool {
        self.trial.is_some()
    }

    pub fn pods(&self) -> impl Iterator<Item = &'a PodInfo> {
        let is_kept =
            |pod: &&PodInfo| self.trial.as_ref().is_none_or(|trial| !trial.differences.contains_key(pod.uid()));
        let added = self.differences().filter(|(_, sign)| *sign > 0).map(|(pod, _)| pod);
        self.info.pods.values().map(AsRef::as_ref).filter(is_kept).chain(added)
    }

    pub fn pod_count(&self) -> i64 {
        self.trial.as_ref().map_or(self.info.pods.len() as i64, |trial| trial.pod_count)
    }

    /// Sum of the pods' requests for a resource.
    pub fn requested(&self, name: &str) -> i64 {
        let Some(trial) = &self.trial else { return self.info.requested.get(name) };
        if let Some(sum) = trial.requested.built_in(name) {
            return sum;
        }
        let mut extended = trial.extended.borrow_mut();
        let (counted, sum) = extended.entry(name.to_owned()).or_insert_with(|| (0, self.info.requested.get(name)));
        for (pod, sign) in &trial.changes[*counted..] {
            *sum = sum.wrapping_add(sign * pod.requests.get(name));
        }
        *counted = trial.changes.len();
        *sum
    }

    fn change(&mut self, pod: &'a PodInfo, sign: i64) {
        let pod_count = self.pod_count();
        let trial = self.trial.get_or_insert_with(|| {
            Box::new(Trial {
                differences: BTreeMap::new(),
                requested: self.info.requested.without_extended(),
                extended: RefCell::default(),
                pod_count,
                changes: Vec::new(),
                tallies: RefCell::default(),
                volumes: RefCell::default(),
            })
        });
        trial.requested.add(&pod.requests.without_extended(), sign);
        trial.pod_count += sign;
        trial.changes.push((pod, sign));
        if trial.differences.remove(pod.uid()).is_none() {
            trial.differences.insert(pod.uid(), (pod, sign));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_info::HostPort;
    use crate::testing::pod;
    use std::cell::Cell;

    #[test]
    fn each_pod_of_a_trial_is_weighed_once_for_each_query() {
        let (info, pods, calls) = (NodeInfo::default(), ["p", "q", "r"].map(pod), Cell::new(0));
        let weigh = |_: &PodInfo| calls.replace(calls.get() + 1) + 1;
        let mut view = NodeView::new(&info, 0);
        pods.iter().for_each(|pod| view.remove(pod));
        assert_eq!(view.weigh_differences(1, weigh), -6);
        view.add(&pods[0]);
        assert_eq!((view.weigh_differences(1, weigh), calls.get()), (-5, 3));
        assert_eq!((view.weigh_differences(2, weigh), calls.get()), (-11, 6));
    }

    #[test]
    fn a_trial_does_not_copy_the_host_ports_of_its_node() {
        let (mut info, nominated) = (NodeInfo::default(), pod("p"));
        for port in 1..50_000 {
            info.host_ports.add(&HostPort { address: String::new(), protocol: "TCP".to_owned(), port });
        }
        for _ in 0..10_000 {
            NodeView::new(&info, 0).add(&nominated);
        }
    }

    #[test]
    fn a_change_of_a_trial_does_not_visit_the_other_differences() {
        let pods: Vec<_> = (0..5000).map(|number| pod(&format!("p{number}"))).collect();
        let info = NodeInfo::default();
        let mut view = NodeView::new(&info, 0);
        pods.iter().for_each(|pod| view.remove(pod));
        for (pod, expected) in pods.iter().zip(-4999..=0) {
            view.add(pod);
            assert!((0..20).all(|query| view.weigh_differences(query, |_| 1) == expected));
        }
    }

    #[test]
    fn a_trial_does_not_copy_extended_resources() {
        let (mut info, mut victim) = (NodeInfo::default(), PodInfo::clone(&pod("p")));
        info.requested.extended = [("a".to_owned(), 5), ("b".to_owned(), 5)].into();
        victim.requests.extended = [("a".to_owned(), 2)].into();
        let mut view = NodeView::new(&info, 0);
        view.remove(&victim);
        assert!(view.trial.as_ref().unwrap().requested.extended.is_empty());
        assert_eq!(["a", "a", "b"].map(|name| view.requested(name)), [3, 3, 5]);
        view.add(&victim);
        assert_eq!(view.requested("a"), 5);
    }
}
