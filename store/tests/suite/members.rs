//! Members that are added, promoted, removed and replaced while the cluster serves.

use crate::channel::*;
use crate::support::*;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use store::StartError;
use store::peer::Method;
use store_client::{Error, Store};
use store_types::etcdserverpb as pb;
use tokio::task::JoinSet;

/// Writes one key after another in the background.
struct Writer {
    stop: Arc<AtomicBool>,
    task: JoinSet<usize>,
}

impl Writer {
    fn start(store: Arc<dyn Store>) -> Self {
        let (stop, mut task) = (Arc::<AtomicBool>::default(), JoinSet::new());
        let stopped = Arc::clone(&stop);
        task.spawn(async move {
            let mut written = 0;
            while !stopped.load(Ordering::Relaxed) {
                match store.put(put(&format!("w{written:06}"), "value")).await {
                    Ok(_) => written += 1,
                    // Repeated with the same key.
                    Err(error) => assert!(error.retryable() || error.outcome_unknown(), "{error:?}"),
                }
            }
            written
        });
        Self { stop, task }
    }

    /// Stops, and returns the number of acknowledged writes.
    async fn finish(mut self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        self.task.join_next().await.unwrap().unwrap()
    }
}

async fn count(store: &Arc<dyn Store>) -> usize {
    let all = pb::RangeRequest { range_end: "x".into(), count_only: true, ..get("w") };
    store.range(all).await.unwrap().count as usize
}

// proves: ST-24
#[tokio::test]
async fn one_member_becomes_three_and_five_while_it_serves() {
    let mut cluster = Cluster::of(1, |_| {});
    cluster.start_member(0).await;
    let writer = Writer::start(cluster.client(0));
    for voters in 2..=5 {
        cluster.join_member(voters - 2).await;
        cluster.until_voters(voters).await;
    }
    let written = writer.finish().await;
    assert!(written > 0);
    // Three of five are a quorum.
    for index in [0, 1] {
        cluster.stop_member(index).await;
    }
    let leader = cluster.leader().await;
    put_at(&cluster.client(leader), "after", "1").await;
    assert_eq!(count(&cluster.client(leader)).await, written);
}

/// Until then the old voters need a quorum of their own, so an operator must not stop one of them.
#[tokio::test]
async fn a_learner_is_listed_as_a_voter_only_when_its_promotion_is_complete() {
    let mut cluster = Cluster::of(1, |config| config.election_timeout = LIMIT);
    cluster.start_member(0).await;
    let learner = cluster.join_learner(0).await;
    // The second write is sent after the response to the first one, so the leader knows that the learner follows.
    for value in ["1", "2"] {
        let revision = put_at(&cluster.client(0), "key", value).await;
        let follows = || async { (cluster.member(learner).status().revision == revision).then_some(()) };
        eventually("the learner has the write", follows).await;
    }
    let entries = cluster.net.hold(Method::Append, Some(cluster.id(learner)), false, 0);
    let (members, before) = (cluster.member(0).members(), cluster.member(0).status().last_index);
    let passed = AtomicUsize::new(0);
    let listing = async {
        let has_begun = || async {
            // The promotion needs a response to a heartbeat. Only calls that arrived before its entry may pass.
            let reached = entries.reached.load(Ordering::SeqCst);
            let is_proposed = cluster.member(0).status().last_index > before;
            if !is_proposed {
                entries.permits.add_permits(reached - passed.swap(reached, Ordering::SeqCst));
            }
            is_proposed.then_some(())
        };
        eventually("the promotion has begun", has_begun).await;
        assert_eq!(cluster.voters(0).await, [cluster.id(0)]);
        entries.permits.close();
    };
    let (promoted, ()) = tokio::join!(members.promote(cluster.id(learner)), listing);
    promoted.unwrap();
    assert_eq!(cluster.voters(0).await.len(), 2);
}

/// The next leader can undo the removal, so an operator must not wipe the member yet.
#[tokio::test]
async fn a_member_is_listed_until_its_removal_is_final() {
    let cluster = Cluster::start(|config| {
        config.member_rules.is_strict = false;
        config.election_timeout = std::time::Duration::from_secs(2);
    })
    .await;
    let (leader, removed) = (cluster.leader().await, cluster.follower().await);
    put_at(&cluster.client(leader), "key", "1").await;
    let entries = cluster.net.hold(Method::Append, None, false, 0);
    let (members, before) = (cluster.member(leader).members(), cluster.member(leader).status().last_index);
    let listing = async {
        let has_begun = || async { (cluster.member(leader).status().last_index > before).then_some(()) };
        eventually("the removal has begun", has_begun).await;
        assert_eq!(cluster.voters(leader).await.len(), 3);
        entries.permits.close();
    };
    let (outcome, ()) = tokio::join!(members.remove(cluster.id(removed)), listing);
    outcome.unwrap();
    assert_eq!(cluster.voters(leader).await.len(), 2);
}

// proves: ST-24
#[tokio::test]
async fn a_member_that_lost_its_directory_is_replaced_and_no_write_is_lost() {
    let mut cluster = Cluster::start(|_| {}).await;
    let (leader, lost) = (cluster.leader().await, cluster.follower().await);
    let writer = Writer::start(cluster.client(leader));
    let lost_id = cluster.id(lost);
    cluster.stop_member(lost).await;
    fs::remove_dir_all(cluster.directory(lost)).unwrap();
    let members = cluster.member(leader).members();
    eventually("the dead member is removed", || async { members.remove(lost_id).await.ok() }).await;
    let new = cluster.join_member(leader).await;
    cluster.until_voters(3).await;
    assert_ne!(cluster.id(new), lost_id);
    let written = writer.finish().await;
    let other = 3 - leader - lost;
    cluster.stop_member(other).await;
    assert_eq!(count(&cluster.client(new)).await, written);
    put_at(&cluster.client(new), "after", "1").await;
}

// proves: ST-24
#[tokio::test]
async fn a_removed_member_ends_with_the_reason_and_cannot_come_back() {
    let mut cluster = Cluster::start(|_| {}).await;
    let (leader, removed) = (cluster.leader().await, cluster.follower().await);
    let term = cluster.member(leader).status().term;
    let id = cluster.id(removed);
    // It does not learn of its removal from the log.
    cluster.net.cut(id);
    eventually("it is removed", || async { cluster.member(leader).members().remove(id).await.ok() }).await;
    cluster.net.heal();
    let reason = eventually("it ends", || async { cluster.failure(removed) }).await;
    assert!(reason.contains("was removed from the cluster"), "{reason}");
    cluster.stop_member(removed).await;
    let rejected = cluster.try_start_member(removed).await.err();
    assert!(matches!(rejected, Some(StartError::Removed(_))), "{rejected:?}");
    // Also with an empty directory, as a member of the initial cluster.
    fs::remove_dir_all(cluster.directory(removed)).unwrap();
    let rejected = cluster.try_start_member(removed).await.err();
    assert!(matches!(rejected, Some(StartError::Removed(_))), "{rejected:?}");
    assert_eq!(cluster.member(leader).status().term, term, "it caused an election");
}

#[tokio::test]
async fn a_leader_that_was_cut_off_during_a_transfer_ends_after_its_removal() {
    let cluster = Cluster::start(|config| config.listen_client_urls = vec!["http://127.0.0.1:0".into()]).await;
    let old = cluster.leader().await;
    put_at(&cluster.client(old), "key", "value").await;
    let (id, other) = (cluster.id(old), (old + 1) % 3);
    let channel = connect(cluster.member(old)).await;
    let net = Arc::downgrade(&cluster.net);
    cluster.net.observe(move |_, method| {
        if let Some(net) = net.upgrade().filter(|_| method == Method::TransferLeader) {
            net.cut(id);
        }
    });
    eventually("the transfer has begun and failed", || async {
        let request = pb::MoveLeaderRequest { target_id: cluster.id(other) };
        let moved = unary::<_, pb::MoveLeaderResponse>(&channel, "/etcdserverpb.Maintenance/MoveLeader", request).await;
        moved.unwrap_err().message().contains("leader transfer took too long").then_some(())
    })
    .await;
    eventually("it is removed", || async { cluster.member(other).members().remove(id).await.ok() }).await;
    cluster.net.heal();
    let reason = eventually("it ends", || async { cluster.failure(old) }).await;
    assert!(reason.contains("was removed from the cluster"), "{reason}");
}

// proves: ST-24
#[tokio::test]
async fn a_leader_that_is_removed_hands_over_and_ends() {
    let cluster = Cluster::start(|_| {}).await;
    let leader = cluster.leader().await;
    let members = cluster.member(leader).members();
    let removal = || async { Some(members.remove(cluster.id(leader)).await).filter(|it| *it != Err(Error::UNHEALTHY)) };
    eventually("the new leader has responses of all members", removal).await.unwrap();
    let reason = eventually("it ends", || async { cluster.failure(leader) }).await;
    assert!(reason.contains("was removed from the cluster"), "{reason}");
    let next = cluster.leader_besides(leader).await;
    put_at(&cluster.client(next), "key", "value").await;
    assert_eq!(cluster.voters(next).await.len(), 2);
}

#[tokio::test]
async fn an_added_member_that_lost_its_log_is_not_resumed() {
    let mut cluster = Cluster::of(1, |_| {});
    cluster.start_member(0).await;
    let added = cluster.join_member(0).await;
    cluster.until_voters(2).await;
    cluster.stop_member(added).await;
    fs::remove_dir_all(cluster.directory(added)).unwrap();
    let rejected = cluster.try_start_member(added).await.err().map(|error| error.to_string());
    assert!(rejected.as_ref().is_some_and(|reason| reason.contains("has started before")), "{rejected:?}");
}

#[tokio::test]
async fn an_added_member_starts_again_without_the_flags_of_its_first_start() {
    let mut cluster = Cluster::of(1, |_| {});
    cluster.start_member(0).await;
    let added = cluster.join_member(0).await;
    cluster.until_voters(2).await;
    cluster.stop_member(added).await;
    cluster.stop_member(0).await;
    for index in [added, 0] {
        cluster.start_member(index).await;
    }
    let leader = cluster.leader().await;
    put_at(&cluster.client(leader), "key", "value").await;
}

// proves: ST-25
#[tokio::test]
async fn the_leadership_moves_on_request_at_any_member() {
    let cluster = Cluster::start(|_| {}).await;
    for target in 0..3 {
        cluster.leader().await;
        let contact = cluster.member((target + 1) % 3);
        eventually("the leader moves", || async { contact.members().lead(cluster.id(target)).await.ok() }).await;
        assert_eq!(cluster.leader().await, target);
    }
}

// proves: ST-24
// proves: ST-25
#[tokio::test]
async fn the_services_of_etcd_change_members_and_return_its_errors() {
    let cluster = Cluster::start(|config| config.listen_client_urls = vec!["http://127.0.0.1:0".into()]).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let channel = connect(cluster.member(follower)).await;
    let add = |url: &str, is_learner| pb::MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner };
    let addition = || async {
        let added = unary(&channel, "/etcdserverpb.Cluster/MemberAdd", add("http://new:1", true)).await;
        Some(added).filter(|it| !it.as_ref().is_err_and(|error| error.message() == Error::UNHEALTHY.message))
    };
    let added: pb::MemberAddResponse =
        eventually("the new leader has responses of all members", addition).await.unwrap();
    let member = added.member.unwrap();
    assert_eq!((member.is_learner, &*member.name, added.members.len()), (true, "", 4));
    for (request, expected) in [
        (add("http://new:1", true), Error::PEER_URL_EXISTS),
        (add("http://other:1", true), Error::TOO_MANY_LEARNERS),
        (add("other", true), Error::MEMBER_BAD_URLS),
    ] {
        let error = unary::<_, pb::MemberAddResponse>(&channel, "/etcdserverpb.Cluster/MemberAdd", request).await;
        let error = error.unwrap_err();
        assert_eq!((error.code() as i32, error.message()), (expected.code as i32, &*expected.message));
    }
    let promote = pb::MemberPromoteRequest { id: member.id };
    let promoted =
        unary::<_, pb::MemberPromoteResponse>(&channel, "/etcdserverpb.Cluster/MemberPromote", promote).await;
    assert_eq!(promoted.unwrap_err().message(), &*Error::LEARNER_NOT_READY.message);
    let update = pb::MemberUpdateRequest { id: member.id, peer_ur_ls: vec!["http://new:2".into()] };
    let updated: pb::MemberUpdateResponse =
        unary(&channel, "/etcdserverpb.Cluster/MemberUpdate", update).await.unwrap();
    assert!(updated.members.iter().any(|member| member.peer_ur_ls == ["http://new:2"]));
    let remove = pb::MemberRemoveRequest { id: member.id };
    let removed: pb::MemberRemoveResponse =
        unary(&channel, "/etcdserverpb.Cluster/MemberRemove", remove).await.unwrap();
    assert_eq!(removed.members.len(), 3);

    let to = pb::MoveLeaderRequest { target_id: cluster.id(follower) };
    let path = "/etcdserverpb.Maintenance/MoveLeader";
    let moved = unary::<_, pb::MoveLeaderResponse>(&channel, path, to).await;
    assert_eq!(moved.unwrap_err().message(), &*Error::NOT_LEADER.message, "as in etcd");
    let channel = connect(cluster.member(leader)).await;
    unary::<_, pb::MoveLeaderResponse>(&channel, path, to).await.unwrap();
    assert_eq!(cluster.leader().await, follower);
}

#[tokio::test]
async fn a_removal_that_could_cost_the_quorum_is_rejected() {
    let mut cluster = Cluster::start(|_| {}).await;
    let (leader, away) = (cluster.leader().await, cluster.follower().await);
    let other = cluster.id(3 - leader - away);
    cluster.stop_member(away).await;
    let members = cluster.member(leader).members();
    // The stopped member still counts as responding, for two election timeouts.
    assert_eq!(members.remove(other).await, Err(Error::UNHEALTHY));
    assert_eq!(cluster.voters(leader).await.len(), 3);
}

/// A lost member keeps the others from agreeing on a newer version.
#[tokio::test]
async fn a_member_can_be_removed_before_the_cluster_version_allows_new_ones() {
    let cluster = Cluster::start(|config| config.supported_version = 2).await;
    let (leader, lost) = (cluster.leader().await, cluster.follower().await);
    cluster.net.cut(cluster.id(lost));
    let members = cluster.member(leader).members();
    assert_eq!(members.add("", vec!["http://new:1".into()], true).await, Err(Error::NOT_CAPABLE));
    members.remove(cluster.id(lost)).await.unwrap();
    assert_eq!(cluster.voters(leader).await.len(), 2);
}

// proves: DI-13
#[tokio::test]
async fn one_member_goes_on_alone_when_the_quorum_is_lost() {
    let mut cluster = Cluster::start(|_| {}).await;
    let (leader, kept) = (cluster.leader().await, cluster.follower().await);
    let revision = put_at(&cluster.client(leader), "key", "value").await;
    eventually("it has the write", || async { (cluster.member(kept).status().revision >= revision).then_some(()) })
        .await;
    let old = cluster.member(kept).status().identity;
    for index in 0..3 {
        cluster.stop_member(index).await;
    }
    let survivor = store::backup::keep_one_member(cluster.directory(kept)).await.unwrap();
    fs::remove_dir_all(&survivor.old_data).unwrap();
    assert_eq!(survivor.name, format!("m{kept}"));
    // With the flags of the old cluster.
    cluster.start_member(kept).await;
    let store = cluster.client(kept);
    assert_eq!(store.range(get("key")).await.unwrap().kvs[0].value, "value");
    put_at(&store, "key", "alone").await;
    let new = cluster.member(kept).status().identity;
    assert_ne!((new.cluster_id, new.member_id), (old.cluster_id, old.member_id));
}

/// Uses sockets, because the network of [`Cluster`] ignores URLs.
#[tokio::test]
async fn two_voters_serve_after_mistyped_peer_urls_and_until_a_member_has_moved() {
    let directory = tempfile::tempdir().unwrap();
    let [first, second, closed, moved] = [(); 4].map(|()| format!("http://127.0.0.1:{}", free_port()));
    let start = async |name: &str, url: &str| {
        let config = store::Config {
            name: name.to_owned(),
            initial_cluster: vec![("a".to_owned(), first.clone()), ("b".to_owned(), second.clone())],
            listen_peer_urls: vec![url.to_owned()],
            listen_client_urls: vec!["http://127.0.0.1:0".to_owned()],
            ..single(&directory.path().join(name))
        };
        store::start(config, &daemon::Supervisor::new()).await.unwrap()
    };
    let write = async |member: &store::Member| {
        eventually("a write succeeds", || async { member.client().put(put("key", "value")).await.ok() }).await;
    };
    let (staying, moving) = tokio::join!(start("a", &first), start("b", &second));
    write(&staying).await;
    let id = moving.status().identity.member_id;
    let client_url = format!("http://{}", moving.client_addresses()[0]);
    for url in [&closed, &client_url, &moved] {
        eventually("the URL is updated", || async { staying.members().update(id, vec![url.clone()]).await.ok() }).await;
        write(&staying).await;
        write(&moving).await;
    }
    moving.shut_down().await;
    let moving = start("b", &moved).await;
    write(&staying).await;
    write(&moving).await;
    tokio::join!(staying.shut_down(), moving.shut_down());
}

/// The steps that ARCHITECTURE.md gives for this case.
#[tokio::test]
async fn two_voters_recover_from_a_mistyped_peer_url_with_a_reset() {
    const MISTYPED: &str = "http://mistyped:2380";
    let mut cluster = Cluster::of(1, |config| config.election_timeout = LIMIT);
    cluster.start_member(0).await;
    let other = cluster.join_member(0).await;
    cluster.until_voters(2).await;
    put_at(&cluster.client(0), "key", "value").await;
    // This network delivers by id, so the wrong URL alone has no effect.
    cluster.net.cut(cluster.id(other));
    let members = cluster.member(0).members();
    let is_proposed = || async { members.peer_urls().iter().any(|(_, urls)| *urls == [MISTYPED]).then_some(()) };
    tokio::select! {
        biased;
        updated = members.update(cluster.id(other), vec![MISTYPED.to_owned()]) => panic!("the update ended: {updated:?}"),
        () = eventually("the update is in the log", is_proposed) => {}
    }
    drop(members);

    for index in [other, 0] {
        cluster.stop_member(index).await;
    }
    store::backup::keep_one_member(cluster.directory(0)).await.unwrap();
    cluster.start_member(0).await;
    cluster.join_member(0).await;
    cluster.until_voters(2).await;
    assert_eq!(cluster.client(0).range(get("key")).await.unwrap().kvs[0].value, "value");
    put_at(&cluster.client(0), "key", "after").await;
}

/// Returns a stopped cluster, and its former leader, which has its own removal in its log.
async fn stop_after_the_removal_of_the_leader() -> (Cluster, usize) {
    let mut cluster = Cluster::start(|_| {}).await;
    let leader = cluster.leader().await;
    let members = cluster.member(leader).members();
    let removal = || async { Some(members.remove(cluster.id(leader)).await).filter(|it| *it != Err(Error::UNHEALTHY)) };
    eventually("the new leader has responses of all members", removal).await.unwrap();
    eventually("it ends", || async { cluster.failure(leader) }).await;
    drop(members);
    for index in 0..3 {
        cluster.stop_member(index).await;
    }
    (cluster, leader)
}

#[tokio::test]
async fn a_member_that_has_received_no_data_cannot_be_reset() {
    let mut cluster = Cluster::start(|_| {}).await;
    let leader = cluster.leader().await;
    let learner = cluster.add_learner_without_data(leader).await;
    cluster.stop_member(learner).await;
    let error = store::backup::keep_one_member(cluster.directory(learner)).await.unwrap_err();
    assert!(error.to_string().starts_with("this member has never received"), "{error}");
}

#[tokio::test]
async fn a_member_that_has_received_no_data_writes_no_backup() {
    let mut cluster = Cluster::start(|_| {}).await;
    let leader = cluster.leader().await;
    let learner = cluster.add_learner_without_data(leader).await;
    let running = cluster.member(learner).backups().save(Vec::new(), |_| Ok(std::io::sink())).await;
    cluster.stop_member(learner).await;
    let stopped = store::backup::save_stopped(cluster.directory(learner), Vec::new(), |_| Ok(std::io::sink())).await;
    for error in [running.unwrap_err().to_string(), stopped.unwrap_err().to_string()] {
        assert!(error.contains("the backup would be empty"), "{error}");
    }
}

#[tokio::test]
async fn a_removed_member_keeps_its_name_in_a_reset() {
    let (cluster, removed) = stop_after_the_removal_of_the_leader().await;
    let survivor = store::backup::keep_one_member(cluster.directory(removed)).await.unwrap();
    assert_eq!(survivor.name, format!("m{removed}"));
}

#[tokio::test]
async fn a_removed_member_forces_a_new_cluster_with_its_configured_peer_url() {
    let (mut cluster, removed) = stop_after_the_removal_of_the_leader().await;
    let config = cluster.config(removed);
    assert!(store::backup::force_new_cluster(&config).await.unwrap().is_some());
    cluster.start_member(removed).await;
    put_at(&cluster.client(removed), "key", "alone").await;
    let (name, url) = config.initial_cluster[removed].clone();
    assert_eq!(cluster.member(removed).members().peer_urls(), [(name, vec![url])]);
}

/// The caller runs in another thread than consensus, as in a server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_the_members_is_listed_when_it_returns() {
    const ROUNDS: usize = 300;
    let directory = tempfile::tempdir().unwrap();
    let member = start_single(directory.path()).await;
    let members = member.members();
    let is_listed = || members.peer_urls().iter().any(|(name, _)| name == "new");
    for round in 0..ROUNDS {
        let id = members.add("new", vec!["http://127.0.0.1:1".to_owned()], true).await.unwrap();
        assert!(is_listed(), "not listed after it was added in round {round}");
        members.remove(id).await.unwrap();
        assert!(!is_listed(), "listed after it was removed in round {round}");
    }
    member.shut_down().await;
}
