//! The decisions of a new or restored member, which has an empty log, as a function of what the members reported.

use std::collections::BTreeMap;

/// Logs by member id.
pub(crate) type Logs = BTreeMap<u64, u64>;

/// State of a member as it reports it to the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Report {
    /// Id of its log.
    pub(super) log_id: u64,
    /// True if it takes part in consensus.
    pub(super) bootstrapped: bool,
    /// The logs that it agreed to bootstrap with. It agrees only once in the life of its own log.
    pub(super) agreed: Option<Logs>,
}

/// The next step of the bootstrap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Repeat the exchange of greetings: a member is missing or has not agreed yet.
    Wait,
    /// Agree to these logs, durably.
    Agree(Logs),
    /// All members have agreed: take part in consensus.
    Begin,
    /// Another member knows this one with another log.
    LogLost,
    /// A log was replaced while the members were agreeing.
    Conflict,
}

/// Decides for the member `id` with the report `own`. `others` holds the latest report of each other member, `None`
/// where it was never reached.
pub(super) fn decide(id: u64, own: &Report, others: &BTreeMap<u64, Option<Report>>) -> Decision {
    let reached = || others.values().flatten();
    // Writes may have been committed with the log that they know.
    let knows_another = |report: &Report| match &report.agreed {
        Some(logs) => logs.get(&id) != Some(&own.log_id),
        None => report.bootstrapped,
    };
    if reached().any(knows_another) {
        return Decision::LogLost;
    }
    let bootstrapped = reached().find(|report| report.bootstrapped);
    let proposed = bootstrapped.or_else(|| reached().find(|report| report.agreed.is_some()));
    match (&own.agreed, proposed.and_then(|report| report.agreed.as_ref())) {
        (None, Some(logs)) => Decision::Agree(logs.clone()),
        (None, None) => {
            let logs = others.iter().map(|(id, report)| Some((*id, report.as_ref()?.log_id)));
            logs.chain([Some((id, own.log_id))]).collect::<Option<Logs>>().map_or(Decision::Wait, Decision::Agree)
        }
        (Some(_), None) => Decision::Wait,
        (Some(agreed), Some(_)) => {
            if reached().any(|report| report.agreed.as_ref().is_some_and(|theirs| theirs != agreed)) {
                return Decision::Conflict;
            }
            let has_agreed = |(id, report): (&u64, &Option<Report>)| {
                report.as_ref().is_some_and(|report| report.agreed.is_some() && agreed.get(id) == Some(&report.log_id))
            };
            if bootstrapped.is_some() || others.iter().all(has_agreed) { Decision::Begin } else { Decision::Wait }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [(u64, u64); 3] = [(1, 11), (2, 12), (3, 13)];

    fn fresh(log_id: u64) -> Report {
        Report { log_id, bootstrapped: false, agreed: None }
    }

    fn agreed(log_id: u64) -> Report {
        Report { agreed: Some(Logs::from(ALL)), ..fresh(log_id) }
    }

    fn running(log_id: u64) -> Report {
        Report { bootstrapped: true, ..agreed(log_id) }
    }

    /// The decision of member 1.
    fn check(own: Report, second: Option<Report>, third: Option<Report>, expected: Decision) {
        let others = BTreeMap::from([(2, second), (3, third)]);
        assert_eq!(decide(1, &own, &others), expected, "{own:?} {others:?}");
    }

    #[test]
    fn new_members_agree_once_all_were_reached_and_begin_once_all_have_agreed() {
        check(fresh(11), None, None, Decision::Wait);
        check(fresh(11), Some(fresh(12)), None, Decision::Wait);
        check(fresh(11), Some(fresh(12)), Some(fresh(13)), Decision::Agree(Logs::from(ALL)));
        check(fresh(11), Some(agreed(12)), None, Decision::Agree(Logs::from(ALL)));
        check(agreed(11), Some(fresh(12)), Some(fresh(13)), Decision::Wait);
        check(agreed(11), Some(agreed(12)), Some(fresh(13)), Decision::Wait);
        check(agreed(11), Some(agreed(12)), None, Decision::Wait);
        check(agreed(11), Some(agreed(12)), Some(agreed(13)), Decision::Begin);
    }

    #[test]
    fn one_running_member_proves_that_all_have_agreed() {
        check(agreed(11), Some(running(12)), None, Decision::Begin);
        check(fresh(11), Some(running(12)), None, Decision::Agree(Logs::from(ALL)));
    }

    #[test]
    fn a_member_that_another_one_knows_with_another_log_has_lost_its_own() {
        check(fresh(99), Some(running(12)), None, Decision::LogLost);
        check(fresh(99), Some(agreed(12)), Some(fresh(13)), Decision::LogLost);
        check(fresh(99), None, Some(running(13)), Decision::LogLost);
    }

    #[test]
    fn a_new_member_is_rejected_by_members_of_versions_without_log_ids() {
        let old = Report { agreed: None, ..running(12) };
        check(fresh(11), Some(old), None, Decision::LogLost);
    }

    #[test]
    fn a_log_replaced_during_the_agreement_ends_it() {
        check(agreed(11), Some(fresh(98)), Some(agreed(13)), Decision::Wait);
        let other = Logs::from([(1, 11), (2, 98), (3, 13)]);
        check(agreed(11), Some(Report { agreed: Some(other), ..fresh(98) }), None, Decision::Conflict);
    }
}
