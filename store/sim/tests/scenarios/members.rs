//! Changes of the members at moments that cannot be chosen in a real cluster.

use store_client::Error;
use store_sim::cluster::{Role, peer_url};

use super::*;

/// Requests that a member is added, until that is committed.
async fn add(cluster: &Cluster, at: usize, added: usize) {
    let until = Instant::now() + TIMEOUT;
    let running = cluster.running(at).unwrap();
    let members = running.member.members();
    while let Err(error) = call(&running, members.add("added", vec![peer_url(added)], true)).await {
        assert!(Instant::now() < until, "{error}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The leader adds a member and is lost before that is committed. The next leader gives the same id to another member.
// proves: ST-24
#[tokio::test(start_paused = true)]
async fn a_member_does_not_start_with_an_id_that_is_not_committed() {
    let cluster = new_cluster(3, 15);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    let old = leader(&cluster).await;
    wait_for_version(&cluster, version::NEWEST).await;
    let others: Vec<usize> = (0..3).filter(|member| *member != old).collect();
    let (early, late) = (cluster.add(), cluster.add());
    let running = cluster.running(old).unwrap();
    let members = running.member.members();
    // The leader proposes the addition only after responses to heartbeats. With a long name, the entry is large enough to be delayed.
    others.iter().for_each(|other| cluster.network.slow_down(id(&cluster, *other), TIMEOUT));
    let (name, before) = ("early".repeat(100), running.member.status().last_index);
    let proposed = async {
        while running.member.status().last_index == before {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        biased;
        added = call(&running, members.add(&name, vec![peer_url(early)], true)) => panic!("the addition ended: {added:?}"),
        () = proposed => {}
    }
    cluster.network.heal();
    for other in &others {
        cluster.network.cut(id(&cluster, old), id(&cluster, *other));
        cluster.network.cut(id(&cluster, *other), id(&cluster, old));
    }
    let next = async {
        let until = Instant::now() + TIMEOUT;
        let leads = |member: &&usize| cluster.running(**member).is_some_and(|other| other.member.status().is_leader);
        while !others.iter().any(|member| leads(&member)) {
            assert!(Instant::now() < until, "no leader");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        cluster.network.heal();
        add(&cluster, others[0], late).await;
        cluster.start(late).await.unwrap();
    };
    let (joined, ()) = tokio::join!(cluster.start(early), next);
    let ids = [early, late].map(|member| cluster.running(member).map(|running| running.member.status().identity));
    assert_ne!(ids[0], ids[1]);
    assert!(joined.unwrap_err().contains("it has no member with the peer URLs"));
    // Another attempt gives it an id of its own.
    add(&cluster, others[0], early).await;
    cluster.start(early).await.unwrap();
    assert_ne!(id(&cluster, early), id(&cluster, late));
    cluster.set_role(early, Role::Member);
    Online::default().check(&cluster).unwrap();
}

/// Only the member itself notices that its disk has space again.
// proves: ST-24
#[tokio::test(start_paused = true)]
async fn writes_are_accepted_again_when_a_member_with_a_full_disk_was_removed() {
    let cluster = new_cluster(3, 19);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    let leading = leader(&cluster).await;
    let (full, third) = ((leading + 1) % 3, (leading + 2) % 3);
    let full_id = id(&cluster, full);
    // One full disk raises no alarm.
    full_disk::set_full(&cluster, &[full, third], true).await;
    let until = Instant::now() + TIMEOUT;
    while !put(&cluster, leading, "before").await.is_err_and(|error| error.contains("space exceeded")) {
        assert!(Instant::now() < until, "there is no alarm");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.set_role(full, Role::Gone);
    cluster.crash(full);
    full_disk::set_full(&cluster, &[third], false).await;
    assert!(put(&cluster, leading, "rejected").await.is_err_and(|error| error.contains("space exceeded")));
    let running = cluster.running(leading).unwrap();
    let members = running.member.members();
    call(&running, members.remove(full_id)).await.unwrap();
    while let Err(error) = put(&cluster, leading, "after").await {
        assert!(Instant::now() < until, "{error}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Found by seed 191. A leader that is cut off does not know the members that the next leader has added.
// proves: ST-24
#[tokio::test(start_paused = true)]
async fn a_new_member_does_not_end_because_an_old_leader_does_not_know_it() {
    let cluster = new_cluster(5, 21);
    for member in 0..5 {
        cluster.start(member).await.unwrap();
    }
    let old = leader(&cluster).await;
    wait_for_version(&cluster, version::NEWEST).await;
    let others: Vec<usize> = (0..5).filter(|member| *member != old).collect();
    for other in &others {
        cluster.network.cut(id(&cluster, old), id(&cluster, *other));
        cluster.network.cut(id(&cluster, *other), id(&cluster, old));
    }
    let added = cluster.add();
    add(&cluster, others[0], added).await;
    let members = cluster.reference.read(|applied| applied.current_members().to_vec());
    let added_id = members.iter().find(|member| member.peer_urls == [peer_url(added)]).unwrap().id;
    // It learns its id from the others, and then reaches only the old leader.
    for other in &others {
        cluster.network.cut(added_id, id(&cluster, *other));
    }
    cluster.start(added).await.unwrap();
    tokio::time::sleep(TIMEOUT).await;
    assert_eq!(cluster.own_failure(added), None);
    cluster.network.heal();
    put(&cluster, others[0], "value").await.unwrap();
    assert_eq!(get(&cluster, added).await, Some(Bytes::from_static(b"value")));
}

/// Found by seed 6273. The cluster version is raised because the only old member was removed while it was down.
// proves: ST-24
#[tokio::test(start_paused = true)]
async fn a_removed_member_of_an_old_release_reports_its_removal_and_not_the_version() {
    let cluster = new_cluster(3, 23);
    let old = 2;
    cluster.set_supported_version(old, version::OLDEST);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    leader(&cluster).await;
    put(&cluster, old, "ready").await.unwrap();
    let old_id = id(&cluster, old);
    cluster.set_role(old, Role::Leaving);
    cluster.crash(old);
    let until = Instant::now() + TIMEOUT;
    let running = cluster.running(0).unwrap();
    while versions(&cluster) != [version::NEWEST; 2] {
        let removed = call(&running, running.member.members().remove(old_id)).await;
        assert!(Instant::now() < until, "{removed:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let reason = cluster.start(old).await.unwrap_err();
    assert!(reason.contains("was removed"), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn a_leader_of_an_old_release_that_removes_itself_reports_its_removal() {
    let cluster = new_cluster(3, 24);
    let old = 2;
    cluster.set_supported_version(old, version::OLDEST);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    let first = cluster.running(leader(&cluster).await).unwrap();
    put(&cluster, old, "ready").await.unwrap();
    call(&first, first.member.members().lead(id(&cluster, old))).await.unwrap();
    // Its last contact with the previous leader expires.
    tokio::time::sleep(TIMEOUT).await;
    cluster.set_role(old, Role::Leaving);
    let running = cluster.running(old).unwrap();
    call(&running, running.member.members().remove(id(&cluster, old))).await.unwrap();
    tokio::time::sleep(TIMEOUT).await;
    assert_eq!((cluster.own_failure(old), cluster.has_left(old)), (None, true));
}

/// The leader loses its quorum with the entry that binds a new member to its log, and the member repeats its request. A voter that
/// is not bound could lose its disk, join again with the same id, and vote with an empty log.
// proves: ST-24
#[tokio::test(start_paused = true)]
async fn a_new_member_takes_part_only_when_the_id_of_its_log_is_committed() {
    let cluster = new_cluster(3, 25);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    wait_for_version(&cluster, version::NEWEST).await;
    let old = leader(&cluster).await;
    let others: Vec<usize> = (0..3).filter(|member| *member != old).collect();
    let added = cluster.add();
    add(&cluster, old, added).await;
    let last_index = || cluster.running(old).unwrap().member.status().last_index;
    let before = last_index();
    others.iter().for_each(|other| cluster.crash(*other));
    cluster.start(added).await.unwrap();
    tokio::time::sleep(TIMEOUT).await;
    assert!(last_index() > before, "the leader has not proposed the id of the log");
    cluster.crash(old);
    for other in &others {
        cluster.start(*other).await.unwrap();
    }
    let (added_id, until) = (id(&cluster, added), Instant::now() + TIMEOUT);
    let members = || cluster.reference.read(|applied| applied.current_members().to_vec());
    while !members().iter().any(|member| member.id == added_id && member.is_voter) {
        assert!(Instant::now() < until, "the member is not promoted");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let leading = cluster.running(leader(&cluster).await).unwrap();
    assert!(leading.member.members().has_started(&format!("m{added}")), "a voter is not bound to its log");
}

/// The first member of `--initial-cluster` has missed a replacement, and still lists the removed member.
#[tokio::test(start_paused = true)]
async fn a_replacement_joins_although_a_member_lists_its_predecessor() {
    let cluster = new_cluster(5, 27);
    for member in 0..5 {
        cluster.start(member).await.unwrap();
    }
    wait_for_version(&cluster, version::NEWEST).await;
    let added = cluster.add();
    add(&cluster, 0, added).await;
    let running = cluster.running(1).unwrap();
    let removed = cluster.running(0).unwrap().member.members().id_of("added", &peer_url(added)).unwrap();
    for other in 1..5 {
        cluster.network.cut(id(&cluster, 0), id(&cluster, other));
        cluster.network.cut(id(&cluster, other), id(&cluster, 0));
    }
    // Long enough for an election.
    tokio::time::sleep(Duration::from_secs(10)).await;
    let members = running.member.members();
    call(&running, members.remove(removed)).await.unwrap();
    add(&cluster, 1, added).await;

    cluster.start(added).await.unwrap();
    assert_ne!(id(&cluster, added), removed);
}

#[tokio::test(start_paused = true)]
async fn an_invalid_change_fails_also_if_it_has_to_wait_for_a_leader() {
    let cluster = new_cluster(3, 29);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    leader(&cluster).await;
    put(&cluster, 0, "ready").await.unwrap();
    let voter = id(&cluster, 1);
    (0..3).for_each(|member| cluster.crash(member));
    cluster.start(0).await.unwrap();
    let running = cluster.running(0).unwrap();
    let members = running.member.members();
    let quorum = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.start(1).await.unwrap();
    };
    let (removed, promoted, ()) =
        tokio::join!(call(&running, members.remove(1234)), call(&running, members.promote(voter)), quorum);
    assert_eq!((removed, promoted), (Err(Error::MEMBER_NOT_FOUND), Err(Error::MEMBER_NOT_LEARNER)));
}

/// The heartbeats that confirm reads must not prevent an election.
#[tokio::test(start_paused = true)]
async fn writes_resume_despite_reads_if_the_successor_of_the_leader_has_crashed() {
    for (size, reader) in [(3, 0), (3, 2), (5, 0), (5, 2)] {
        let cluster = new_cluster(size, 16);
        for member in 0..size {
            cluster.start(member).await.unwrap();
        }
        let old = leader(&cluster).await;
        wait_for_version(&cluster, version::NEWEST).await;
        let successor = id(&cluster, (old + 1) % size);
        cluster.crash((old + 1) % size);
        let read = async {
            loop {
                get(&cluster, (old + reader) % size).await;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let write = async {
            let running = cluster.running(old).unwrap();
            let moved = call(&running, running.member.members().lead(successor)).await;
            assert_eq!(moved, Err(Error::LEADER_TRANSFER_TIMEOUT));
            put(&cluster, old, "after").await
        };
        tokio::select! {
            biased;
            () = read => {}
            written = write => assert!(written.is_ok(), "{size} members, reader {reader}: {written:?}"),
        }
    }
}
