//! The thresholds of eviction, from the `eviction...` fields of the kubelet's configuration.

use crate::kubelet_config::Fields;
use api_machinery::quantity::Quantity;
use std::collections::BTreeMap;
use std::time::Duration;

/// The kubelet's percentages, but with an upper bound: 10 % of a desktop's disk is more than its pods ever write.
const HARD_DEFAULTS: [(Signal, Amount); 5] = [
    (Signal::Memory, Amount::Units(100 << 20)),
    (Signal::NodeBytes, Amount::Share { percent: 10.0, units_max: 1 << 30 }),
    (Signal::NodeInodes, Amount::Share { percent: 5.0, units_max: 10_000 }),
    (Signal::ImageBytes, Amount::Share { percent: 15.0, units_max: 1 << 30 }),
    (Signal::ImageInodes, Amount::Share { percent: 5.0, units_max: 10_000 }),
];
const TRANSITION_PERIOD: Duration = Duration::from_secs(5 * 60);

#[derive(Clone, Debug)]
pub(crate) struct Policy {
    pub(super) thresholds: Vec<Threshold>,
    /// A pressure condition stays true for this time after the shortage.
    pub(super) transition_period: Duration,
    /// Longest grace period of a pod that is evicted because of a soft threshold.
    pub(super) pod_grace_seconds_max: i64,
}

#[derive(Clone, Debug)]
pub(super) struct Threshold {
    pub(super) signal: Signal,
    pub(super) amount: Amount,
    /// Once the threshold is met, this much more has to become free.
    pub(super) reclaim: Amount,
    /// Time for which a soft threshold must be met before pods are evicted; zero for a hard one.
    pub(super) grace: Duration,
}

/// The kubelet's eviction signals, such as `memory.available`, in the order of urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Signal {
    Memory,
    NodeBytes,
    NodeInodes,
    ImageBytes,
    ImageInodes,
    Pids,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resource {
    Memory,
    Storage,
    Inodes,
    Pids,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Amount {
    /// Bytes, inodes or processes.
    Units(u64),
    /// A percentage of the capacity, but at most `units_max`.
    Share { percent: f64, units_max: u64 },
}

impl Policy {
    pub(crate) fn from_fields(fields: &mut Fields) -> Result<Self, String> {
        let own = by_signal(fields, "evictionHard", Amount::parse)?;
        let has_defaults = fields.take("mergeDefaultEvictionSettings")? == Some(true) || own.is_none();
        let mut hard = if has_defaults { BTreeMap::from(HARD_DEFAULTS) } else { BTreeMap::new() };
        hard.extend(own.unwrap_or_default());
        let reclaims = by_signal(fields, "evictionMinimumReclaim", Amount::parse)?.unwrap_or_default();
        let graces = by_signal(fields, "evictionSoftGracePeriod", api_machinery::duration::parse)?.unwrap_or_default();
        let threshold = |(signal, amount), grace| {
            let reclaim = reclaims.get(&signal).copied().unwrap_or(Amount::Units(0));
            Threshold { signal, amount, reclaim, grace }
        };
        let mut thresholds: Vec<_> = hard.into_iter().map(|hard| threshold(hard, Duration::ZERO)).collect();
        for soft in by_signal(fields, "evictionSoft", Amount::parse)?.unwrap_or_default() {
            let grace =
                graces.get(&soft.0).ok_or("evictionSoft: each signal needs an entry in evictionSoftGracePeriod")?;
            thresholds.push(threshold(soft, *grace));
        }
        Ok(Self {
            thresholds,
            transition_period: fields.duration("evictionPressureTransitionPeriod")?.unwrap_or(TRANSITION_PERIOD),
            pod_grace_seconds_max: match fields.take::<i32>("evictionMaxPodGracePeriod")?.unwrap_or(0) {
                ..0 => i32::MAX.into(),
                seconds => seconds.into(),
            },
        })
    }

    /// The amount of the hard threshold for a signal.
    pub(crate) fn kept_free(&self, signal: Signal, capacity: u64) -> u64 {
        let hard = self.thresholds.iter().find(|one| one.signal == signal && one.grace.is_zero());
        hard.map_or(0, |hard| hard.amount.of(capacity))
    }
}

impl Signal {
    pub(super) fn resource(self) -> Resource {
        match self {
            Self::Memory => Resource::Memory,
            Self::NodeBytes | Self::ImageBytes => Resource::Storage,
            Self::NodeInodes | Self::ImageInodes => Resource::Inodes,
            Self::Pids => Resource::Pids,
        }
    }
}

impl Resource {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Storage => "ephemeral-storage",
            Self::Inodes => "inodes",
            Self::Pids => "pids",
        }
    }

    pub(super) fn is_disk(self) -> bool {
        matches!(self, Self::Storage | Self::Inodes)
    }
}

impl Amount {
    pub(crate) fn of(self, capacity: u64) -> u64 {
        match self {
            Self::Units(units) => units,
            Self::Share { percent, units_max } => ((capacity as f64 * percent / 100.0) as u64).min(units_max),
        }
    }

    /// As in the kubelet, `100%` disables a threshold.
    fn parse(text: &str) -> Option<Self> {
        let Some(percent) = text.strip_suffix('%') else {
            return text.parse::<Quantity>().ok()?.value().try_into().ok().map(Self::Units);
        };
        let percent: f64 = percent.parse().ok().filter(|percent| (0.0..=100.0).contains(percent))?;
        Some(Self::Share { percent: percent % 100.0, units_max: u64::MAX })
    }
}

fn by_signal<T>(
    fields: &mut Fields,
    field: &str,
    parse: fn(&str) -> Option<T>,
) -> Result<Option<BTreeMap<Signal, T>>, String> {
    let Some(texts) = fields.map(field)? else { return Ok(None) };
    let mut values = BTreeMap::new();
    for (name, text) in texts {
        let signal = match name.as_str() {
            "memory.available" => Signal::Memory,
            "nodefs.available" => Signal::NodeBytes,
            "nodefs.inodesFree" => Signal::NodeInodes,
            "imagefs.available" => Signal::ImageBytes,
            "imagefs.inodesFree" => Signal::ImageInodes,
            "pid.available" => Signal::Pids,
            // The kubelet derives these from the others.
            "allocatableMemory.available" | "containerfs.available" | "containerfs.inodesFree" => continue,
            _ => return Err(format!("{field}: unsupported eviction signal {name}")),
        };
        values.insert(signal, parse(&text).ok_or_else(|| format!("{field}: invalid value {text:?} for {name}"))?);
    }
    Ok(Some(values))
}
