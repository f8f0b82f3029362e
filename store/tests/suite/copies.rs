//! Members that were copied or moved to another address.

use crate::support::*;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use store::peer::Method;
use store::{Config, Member};

/// Waits until `copy` has sent many requests for votes, and fails if it is elected.
async fn assert_not_elected(cluster: &Cluster, copy: &Member) {
    const REQUESTS: usize = 12;
    let (id, requests) = (copy.status().identity.member_id, Arc::<AtomicUsize>::default());
    let counter = Arc::clone(&requests);
    cluster.net.observe(move |from, method| {
        if from == id && [Method::PreVote, Method::Vote].contains(&method) {
            counter.fetch_add(1, Ordering::SeqCst);
        }
    });
    eventually("the copy campaigns", || async {
        assert!(!copy.status().is_leader, "the copy was elected");
        (requests.load(Ordering::SeqCst) >= REQUESTS).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_copy_of_a_member_gets_no_vote_whether_its_original_runs_or_not() {
    let mut cluster = Cluster::start(|_| {}).await;
    let (original, voter) = (cluster.leader().await, cluster.follower().await);
    for index in [voter, 3 - original - voter, original] {
        cluster.stop_member(index).await;
    }
    let directory = tempfile::tempdir().unwrap();
    let copy = cluster.start_copy(original, directory.path()).await;
    cluster.start_member(voter).await;
    assert_not_elected(&cluster, &copy).await;

    // Only the copy campaigns.
    cluster.stop_member(voter).await;
    for index in [original, voter] {
        let config = Config { election_timeout: LIMIT * 10, ..cluster.config(index) };
        cluster.try_start_with(index, config).await.unwrap();
    }
    assert_not_elected(&cluster, &copy).await;

    for index in [original, voter] {
        cluster.stop_member(index).await;
        cluster.start_member(index).await;
    }
    eventually("a write succeeds", || async { cluster.client(original).put(put("key", "value")).await.ok() }).await;
    assert!(!copy.status().is_leader);
    copy.shut_down().await;
}

#[tokio::test]
async fn a_moved_member_gets_the_vote_of_one_that_missed_the_move() {
    let directory = tempfile::tempdir().unwrap();
    let [a_url, b_url, c_url, moved_url] = [(); 4].map(|()| format!("http://127.0.0.1:{}", free_port()));
    let initial = [("a", &a_url), ("b", &b_url), ("c", &c_url)].map(|(name, url)| (name.to_owned(), url.clone()));
    let start = async |name: &str, url: &str| {
        let config = Config {
            name: name.to_owned(),
            initial_cluster: initial.to_vec(),
            listen_peer_urls: vec![url.to_owned()],
            ..single(&directory.path().join(name))
        };
        store::start(config, &daemon::Supervisor::new()).await.unwrap()
    };
    let write = async |member: &Member| {
        eventually("a write succeeds", || async { member.client().put(put("key", "value")).await.ok() }).await;
    };
    let (a, b, c) = tokio::join!(start("a", &a_url), start("b", &b_url), start("c", &c_url));
    write(&b).await;
    b.shut_down().await;
    let id = c.status().identity.member_id;
    eventually("the URL is updated", || async { a.members().update(id, vec![moved_url.clone()]).await.ok() }).await;
    write(&c).await;
    tokio::join!(a.shut_down(), c.shut_down());

    let (b, c) = tokio::join!(start("b", &b_url), start("c", &moved_url));
    write(&b).await;
    tokio::join!(b.shut_down(), c.shut_down());
}
