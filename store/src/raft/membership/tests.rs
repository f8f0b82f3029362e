use super::*;

const LAST: u64 = 100_000;

/// Members 1 to `voters`, then learners. Member 1 leads. `responding` has the others that respond, with their last entries.
fn check(
    voters: u64,
    learners: &[(u64, Joined)],
    responding: &[(u64, u64)],
    change: MemberChange,
) -> Result<Step, Error> {
    let confirmed: Vec<u64> = responding.iter().map(|(id, _)| *id).collect();
    check_with(MemberRules::default(), voters, learners, responding, &confirmed, change)
}

fn check_with(
    rules: MemberRules,
    voters: u64,
    learners: &[(u64, Joined)],
    responding: &[(u64, u64)],
    confirmed: &[u64],
    change: MemberChange,
) -> Result<Step, Error> {
    let node = |id: u64, joined| Node { name: format!("m{id}"), peer_urls: vec![format!("http://m{id}:1")], joined };
    let mut nodes: BTreeMap<u64, Node> = (1..=voters).map(|id| (id, node(id, None))).collect();
    nodes.extend(learners.iter().map(|(id, joined)| (*id, node(*id, Some(*joined)))));
    let membership = Membership::new(vec![(1..=voters).collect()], nodes).unwrap();
    let view = View {
        cluster_id: 7,
        rules,
        own: 1,
        membership: &membership,
        membership_index: 5,
        is_committed: true,
        is_new_leader: false,
        last_index: LAST,
        responding: responding.iter().copied().collect(),
    };
    plan(&change, &view, &confirmed.iter().copied().collect())
}

fn add(url: &str, promote: bool) -> MemberChange {
    MemberChange::Add { name: String::new(), peer_urls: vec![url.to_owned()], promote }
}

fn joined(log_id: u64, promote: bool) -> Joined {
    Joined { log_id, promote }
}

/// Found by seed 1041 of the simulation.
#[test]
fn a_leader_that_has_removed_itself_changes_no_members() {
    let node = Node { name: "m2".to_owned(), peer_urls: vec!["http://m2:1".to_owned()], joined: None };
    let membership = &Membership::new(vec![[2].into()], BTreeMap::from([(2, node)])).unwrap();
    let responding = [(2, LAST)].into();
    let view = View {
        cluster_id: 7,
        rules: MemberRules::default(),
        own: 1,
        membership,
        membership_index: 5,
        is_committed: true,
        is_new_leader: false,
        last_index: LAST,
        responding,
    };
    assert_eq!(plan(&add("http://new:1", true), &view, &BTreeSet::from([2])), Err(Error::NOT_LEADER));
}

#[test]
fn a_new_member_begins_as_a_learner() {
    for promote in [true, false] {
        let Ok(Step::Change(ChangeMembers::AddNodes(nodes))) = check(1, &[], &[], add("http://new:1", promote)) else {
            panic!("it was not added as a learner");
        };
        assert_eq!(nodes.values().next().unwrap().joined, Some(joined(0, promote)));
    }
}

#[test]
fn members_are_added_only_while_one_more_could_fail() {
    let all = [(2, LAST), (3, LAST)];
    assert!(check(3, &[], &all, add("http://new:1", true)).is_ok());
    assert_eq!(check(3, &[], &all[..1], add("http://new:1", true)), Err(Error::UNHEALTHY));
    assert!(check(2, &[], &all[..1], add("http://new:1", true)).is_ok());
    assert_eq!(check(2, &[], &[], add("http://new:1", true)), Err(Error::UNHEALTHY));
}

#[test]
fn learners_are_limited_and_those_that_become_voters_are_counted_apart() {
    let learner = [(9, joined(5, false))];
    assert_eq!(check(1, &learner, &[], add("http://new:1", false)), Err(Error::TOO_MANY_LEARNERS));
    assert!(check(1, &learner, &[], add("http://new:1", true)).is_ok());
    let joining: Vec<_> = (10..10 + JOINING_MAX as u64).map(|id| (id, joined(0, true))).collect();
    assert_eq!(check(1, &joining, &[], add("http://new:1", true)), Err(Error::TOO_MANY_LEARNERS));
}

#[test]
fn urls_are_checked_and_belong_to_one_member() {
    for url in ["", "new:1", "ftp://new:1", "http://new", "http://new:1/path", "http://new:99999"] {
        assert_eq!(check(1, &[], &[], add(url, true)), Err(Error::MEMBER_BAD_URLS), "{url}");
    }
    assert_eq!(check(1, &[], &[], add("http://m1:1", true)), Err(Error::PEER_URL_EXISTS));
    let update = |id, url: &str| MemberChange::Update { id, peer_urls: vec![url.to_owned()] };
    assert_eq!(check(2, &[], &[], update(2, "http://m1:1")), Err(Error::PEER_URL_EXISTS));
    assert_eq!(check(2, &[], &[], update(2, "http://m2:1")), Ok(Step::Done));
    assert!(matches!(check(2, &[], &[], update(2, "http://m2:2")), Ok(Step::Change(ChangeMembers::SetNodes(_)))));
    assert_eq!(check(2, &[], &[], update(8, "http://m8:1")), Err(Error::MEMBER_NOT_FOUND));
}

#[test]
fn a_member_is_removed_only_if_the_others_are_a_quorum_without_it() {
    let remove = |id| MemberChange::Remove { id };
    assert_eq!(check(1, &[], &[], remove(1)), Err(Error::NOT_ENOUGH_STARTED));
    assert_eq!(check(1, &[], &[], remove(2)), Err(Error::MEMBER_NOT_FOUND));
    for id in [1, 2, 3] {
        assert!(check(3, &[], &[(2, LAST), (3, LAST)], remove(id)).is_ok(), "{id}");
    }
    assert_eq!(check(3, &[], &[(2, LAST)], remove(2)), Err(Error::UNHEALTHY));
    assert_eq!(check(3, &[], &[(2, LAST)], remove(1)), Err(Error::UNHEALTHY));
    assert!(check(3, &[], &[(2, LAST)], remove(3)).is_ok(), "it does not respond");
    assert_eq!(check(3, &[], &[], remove(3)), Err(Error::UNHEALTHY), "member 2 does not respond either");
    assert!(check(2, &[], &[(2, LAST)], remove(2)).is_ok());
    let learner = check(1, &[(9, joined(5, false))], &[], remove(9));
    assert!(matches!(learner, Ok(Step::Change(ChangeMembers::RemoveNodes(_)))));
}

/// All members count as responding, but those that are not confirmed may have just stopped.
#[test]
fn a_change_waits_until_a_quorum_of_the_new_voters_is_confirmed() {
    let (learner, responding) = ([(9, joined(5, false))], [(2, LAST), (3, LAST), (9, LAST)]);
    let step = |confirmed: &[u64], change: &MemberChange| {
        check_with(MemberRules::default(), 3, &learner, &responding, confirmed, change.clone()).unwrap()
    };
    let cases: [(MemberChange, &[u64], &[u64]); 5] = [
        (MemberChange::Remove { id: 2 }, &[2, 9], &[3]),
        (MemberChange::Remove { id: 1 }, &[1, 2, 9], &[2, 3]),
        (add("http://new:1", true), &[2, 9], &[2, 3]),
        (MemberChange::Promote { id: 9 }, &[2, 3], &[2, 9]),
        (MemberChange::Promote { id: 9 }, &[9], &[3, 9]),
    ];
    for (change, too_few, enough) in cases {
        assert_eq!(step(too_few, &change), Step::Wait, "{change:?}");
        assert!(matches!(step(enough, &change), Step::Change(_)), "{change:?}");
    }
}

/// Member 3 was the leader and is lost. Its removal arrives during the election.
#[test]
fn a_new_leader_waits_for_the_first_responses_before_it_rejects_a_removal() {
    let membership = &Membership::new_with_defaults(vec![(1..=3).collect()], 1..=3);
    let view = View {
        cluster_id: 7,
        rules: MemberRules::default(),
        own: 1,
        membership,
        membership_index: 5,
        is_committed: true,
        is_new_leader: true,
        last_index: LAST,
        responding: BTreeMap::new(),
    };
    assert_eq!(plan(&MemberChange::Remove { id: 3 }, &view, &BTreeSet::new()), Ok(Step::Wait));
}

#[test]
fn a_learner_is_promoted_when_it_has_caught_up() {
    let (learner, promote) = ([(9, joined(5, false))], |id| MemberChange::Promote { id });
    assert!(check(1, &learner, &[(9, LAST - LAG_ENTRIES_MAX)], promote(9)).is_ok());
    for responding in [&[(9, LAST - LAG_ENTRIES_MAX - 1)][..], &[]] {
        assert_eq!(check(1, &learner, responding, promote(9)), Err(Error::LEARNER_NOT_READY));
    }
    assert_eq!(check(2, &learner, &[], promote(2)), Err(Error::MEMBER_NOT_LEARNER));
    assert_eq!(check(2, &learner, &[], promote(8)), Err(Error::MEMBER_NOT_FOUND));
}

#[test]
fn an_added_member_starts_with_one_log_only() {
    let start = |id, log_id| MemberChange::Start { id, name: "new".into(), log_id };
    let started = check(1, &[(9, joined(0, true))], &[], start(9, 5));
    let Ok(Step::Change(ChangeMembers::SetNodes(nodes))) = started else { panic!("{started:?}") };
    assert_eq!((&*nodes[&9].name, nodes[&9].joined), ("new", Some(joined(5, true))));
    assert_eq!(check(1, &[(9, joined(5, true))], &[], start(9, 5)), Ok(Step::Done));
    assert_eq!(check(1, &[(9, joined(5, true))], &[], start(9, 6)), Err(log_lost()), "its log was deleted");
    assert_eq!(check(2, &[], &[], start(2, 6)), Err(log_lost()), "a member of the initial cluster");
    assert_eq!(check(2, &[], &[], start(9, 6)), Err(Error::MEMBER_NOT_FOUND), "it was removed");
}

#[test]
fn the_name_that_a_member_reports_at_its_start_is_limited() {
    let start = MemberChange::Start { id: 9, name: "n".repeat(TEXT_BYTES_MAX + 1), log_id: 5 };
    assert_eq!(check(1, &[(9, joined(0, true))], &[], start), Err(Error::REQUEST_TOO_LARGE));
}

#[test]
fn the_leadership_moves_only_to_a_voter_that_responds() {
    let lead = |id| check(3, &[(9, joined(5, true))], &[(2, LAST), (9, LAST)], MemberChange::Lead { id });
    assert_eq!(lead(1), Ok(Step::Done));
    assert_eq!(lead(2), Ok(Step::Transfer));
    assert_eq!(lead(3), Err(Error::UNHEALTHY));
    assert_eq!(lead(9), Err(Error::BAD_LEADER_TRANSFEREE), "a learner");
}

/// Member 4 is being removed, and member 3 is down. Without member 2, the voters would be 1 and 3.
#[test]
fn a_member_that_is_being_removed_does_not_count_for_the_next_removal() {
    let membership = &Membership::new_with_defaults(vec![(1..=4).collect(), (1..=3).collect()], 1..=4);
    let responding = [(2, LAST), (4, LAST)].into();
    let view = View {
        cluster_id: 7,
        rules: MemberRules::default(),
        own: 1,
        membership,
        membership_index: 5,
        is_committed: true,
        is_new_leader: false,
        last_index: LAST,
        responding,
    };
    let step = plan(&MemberChange::Remove { id: 2 }, &view, &BTreeSet::from([2, 4]));
    assert_eq!(step, Ok(Step::LeaveJoint));
}

#[test]
fn a_change_of_the_voters_takes_two_entries() {
    let current = Membership::new_with_defaults(vec![(1..=4).collect()], [5]);
    assert_eq!(joint_membership(&ChangeMembers::RemoveNodes([5].into()), &current), None);
    let joint = joint_membership(&ChangeMembers::RemoveVoters([4].into()), &current).unwrap();
    assert_eq!(joint, Membership::new_with_defaults(vec![(1..=4).collect(), (1..=3).collect()], [5]));
    assert_eq!(joint_membership(&leave_joint_change(), &joint), None);
    let left = leave_joint_change().apply(&joint, false).unwrap();
    assert_eq!(left, Membership::new_with_defaults(vec![(1..=3).collect()], [5]));
}

#[test]
fn the_rules_can_allow_more_learners_and_changes_that_risk_the_quorum() {
    let rules = MemberRules { learners_max: 2, is_strict: false };
    let learners = [(8, joined(5, false)), (9, joined(6, false))];
    assert!(check_with(rules, 1, &learners[..1], &[], &[], add("http://new:1", false)).is_ok());
    assert_eq!(check_with(rules, 1, &learners, &[], &[], add("http://new:1", false)), Err(Error::TOO_MANY_LEARNERS));
    for change in [add("http://new:1", true), MemberChange::Remove { id: 2 }] {
        assert!(check_with(rules, 3, &[], &[(2, LAST)], &[], change).is_ok_and(|step| step != Step::Wait));
    }
    assert_eq!(check_with(rules, 1, &[], &[], &[], MemberChange::Remove { id: 1 }), Err(Error::NOT_ENOUGH_STARTED));
}
