use super::*;
use crate::auth::UserInfo;
use crate::http::metered::Metered;
use futures::FutureExt;

const LIMITS: Limits = Limits {
    connections: 64,
    unauthenticated: 32,
    requests: 96,
    memory_bytes: 1_000,
    unauthenticated_memory_bytes: 500,
};

fn address(last: u8) -> IpAddr {
    IpAddr::from([192, 0, 2, last])
}

/// Opens connections that have completed their handshake and, if there is a user, an authenticated request.
fn open(connections: &Arc<Connections>, address: IpAddr, user: Option<&str>, count: usize) -> Vec<Entry> {
    let user = user.map(|name| Arc::new(UserInfo::new(name, ["g"])));
    let open = || {
        let entry = connections.accept(address);
        entry.established();
        user.iter().for_each(|user| entry.usage().set_user(user));
        entry
    };
    std::iter::repeat_with(open).take(count).collect()
}

fn closed(entries: &[Entry]) -> usize {
    entries.iter().filter(|entry| entry.usage().closed().now_or_never().is_some()).count()
}

#[tokio::test]
async fn above_the_limit_connections_of_the_client_with_the_most_are_closed() {
    let connections = Arc::new(Connections::new(LIMITS));
    let others = open(&connections, address(1), Some("kubelet"), 10);
    let unauthenticated = open(&connections, address(3), None, 1);
    let greedy = open(&connections, address(2), Some("pod"), LIMITS.connections - 11);
    connections.enforce();
    assert_eq!(closed(&greedy), 0, "the limit is reached, not exceeded");
    let one_more = open(&connections, address(4), None, 1);
    connections.enforce();
    assert_eq!([closed(&others), closed(&unauthenticated), closed(&one_more), closed(&greedy)], [0, 0, 0, 3]);
}

#[tokio::test]
async fn unauthenticated_connections_have_a_separate_limit() {
    let connections = Arc::new(Connections::new(LIMITS));
    let known = open(&connections, address(1), Some("pod"), 20);
    let flood = open(&connections, address(2), None, LIMITS.unauthenticated);
    let late = open(&connections, address(3), None, 1);
    connections.enforce();
    assert_eq!([closed(&known), closed(&flood), closed(&late)], [0, 2, 0]);
}

#[tokio::test(start_paused = true)]
async fn the_connections_that_are_idle_for_longest_are_closed_first_and_busy_ones_last() {
    let connections = Arc::new(Connections::new(LIMITS));
    let busy = open(&connections, address(1), Some("a"), 1);
    let _running = busy[0].usage().begin();
    let old = open(&connections, address(1), Some("a"), 3);
    tokio::time::advance(Duration::from_secs(1)).await;
    let new = open(&connections, address(1), Some("a"), LIMITS.connections - 3);
    connections.enforce();
    assert_eq!([closed(&busy), closed(&old), closed(&new)], [0, 3, 0]);
}

#[tokio::test(start_paused = true)]
async fn busy_connections_of_a_stranger_do_not_displace_new_handshakes() {
    let connections = Arc::new(Connections::new(Limits { requests: REQUESTS_MAX, ..LIMITS }));
    let stranger = open(&connections, address(1), None, LIMITS.unauthenticated);
    let _unread: Vec<_> = stranger.iter().map(|entry| entry.usage().begin()).collect();
    tokio::time::advance(Duration::from_secs(1)).await;
    let new = connections.accept(address(1));
    connections.enforce();
    assert_eq!([closed(&stranger), closed(&[new])], [2, 0]);
}

#[tokio::test]
async fn above_the_memory_limit_the_largest_connections_of_the_largest_client_are_closed() {
    let connections = Arc::new(Connections::new(LIMITS));
    let single = open(&connections, address(1), Some("a"), 1);
    single[0].usage().hold(400);
    let many = open(&connections, address(1), Some("b"), 4);
    for (entry, bytes) in many.iter().zip([100, 100, 200, 201]) {
        entry.usage().hold(bytes);
    }
    connections.enforce();
    assert_eq!([closed(&single), closed(&many[..3]), closed(&many[3..])], [0, 0, 1]);
}

#[tokio::test]
async fn an_estimate_that_is_too_high_once_closes_no_connection_of_another_client() {
    struct Estimate(Mutex<usize>);
    impl crate::http::body::Kept for Estimate {
        fn kept_bytes(&self) -> usize {
            std::mem::take(&mut *self.0.lock())
        }
    }
    let connections = Arc::new(Connections::new(LIMITS));
    let [other, sampled] = ["a", "b"].map(|user| open(&connections, address(1), Some(user), 1));
    other[0].usage().hold(1);
    let estimate = Arc::new(Estimate(Mutex::new(2 * LIMITS.memory_bytes)));
    sampled[0].usage().keep(Arc::<Estimate>::downgrade(&estimate));
    connections.enforce();
    assert_eq!([closed(&other), closed(&sampled)], [0, 1]);
}

#[tokio::test]
async fn the_table_is_not_locked_while_connections_are_measured() {
    struct TooLargeIfLocked(Arc<Connections>);
    impl crate::http::body::Kept for TooLargeIfLocked {
        fn kept_bytes(&self) -> usize {
            if self.0.table.is_locked() { 2 * LIMITS.memory_bytes } else { 0 }
        }
    }
    let connections = Arc::new(Connections::new(LIMITS));
    let measured = open(&connections, address(1), Some("a"), 1);
    let kept = Arc::new(TooLargeIfLocked(Arc::clone(&connections)));
    measured[0].usage().keep(Arc::<TooLargeIfLocked>::downgrade(&kept));
    connections.enforce();
    assert_eq!(closed(&measured), 0);
}

#[tokio::test]
async fn the_input_of_unauthenticated_connections_has_a_limit_of_its_own() {
    let connections = Arc::new(Connections::new(LIMITS));
    let known = open(&connections, address(1), Some("a"), 1);
    let unauthenticated = open(&connections, address(1), None, 2);
    for (entry, bytes) in known.iter().chain(&unauthenticated).zip([400, 200, 300]) {
        assert!(entry.usage().received(bytes));
        drop(entry.usage().begin());
    }
    connections.enforce();
    assert_eq!([closed(&known), closed(&unauthenticated)], [0, 0]);
    assert!(unauthenticated[0].usage().received(1));
    connections.enforce();
    assert_eq!([closed(&known), closed(&unauthenticated[..1]), closed(&unauthenticated[1..])], [0, 0, 1]);
}

#[tokio::test]
async fn above_the_request_limit_the_client_with_the_most_watches_loses_its_busiest_connection() {
    let connections = Arc::new(Connections::new(LIMITS));
    let entries = [open(&connections, address(1), Some("a"), 1), open(&connections, address(1), Some("b"), 2)];
    let watches =
        |entry: &Entry, count| std::iter::repeat_with(|| entry.usage().begin()).take(count).collect::<Vec<_>>();
    let _open = [watches(&entries[0][0], 40), watches(&entries[1][0], 20), watches(&entries[1][1], 37)];
    connections.enforce();
    assert_eq!([closed(&entries[0]), closed(&entries[1][..1]), closed(&entries[1][1..])], [0, 0, 1]);
}

#[tokio::test]
async fn a_stranger_with_many_addresses_cannot_close_the_connections_of_users() {
    // Each case exceeds one limit of all clients, while the user has more than each address.
    for (addresses, requests, bytes) in [(20u8, 5usize, 0usize), (20, 0, 60), (70, 0, 0)] {
        let connections = Arc::new(Connections::new(LIMITS));
        let user = open(&connections, address(0), Some("operator"), 2);
        let stranger: Vec<Entry> =
            (1..=addresses).flat_map(|last| open(&connections, address(last), None, 1)).collect();
        let mut running = Vec::new();
        for entry in user.iter().chain(&stranger) {
            running.extend((0..requests).map(|_| entry.usage().begin()));
            entry.usage().hold(bytes);
        }
        connections.enforce();
        assert_eq!(closed(&user), 0, "{addresses} addresses with {requests} requests and {bytes} bytes each");
        assert_ne!(closed(&stranger), 0);
        drop(running);
    }
}

#[tokio::test]
async fn closed_connections_do_not_count_toward_the_limits_for_strangers() {
    let connections = Arc::new(Connections::new(LIMITS));
    let [ending, other] = [1, 2].map(|last| open(&connections, address(last), None, 1));
    ending[0].usage().hold(200);
    ending[0].usage().close();
    other[0].usage().hold(400);
    connections.enforce();
    assert_eq!(closed(&other), 0);
}

#[tokio::test]
async fn connections_that_use_no_memory_are_not_closed_to_release_some() {
    let connections = Arc::new(Connections::new(LIMITS));
    let users = ["a", "b", "c"].map(|name| open(&connections, address(1), Some(name), 2));
    for (entries, bytes) in users.iter().zip([700, 600, 500]) {
        entries[0].usage().hold(bytes);
    }
    connections.enforce();
    assert_eq!(users.iter().map(|entries| closed(entries)).sum::<usize>(), 2);
}

#[tokio::test]
async fn without_file_descriptors_strangers_are_closed_first_unless_they_are_few() {
    for (addresses, expected) in [(20u8, [0usize, 2]), (2, [2, 0])] {
        let connections = Arc::new(Connections::default());
        let user = open(&connections, address(0), Some("operator"), 40);
        let stranger: Vec<Entry> =
            (1..=addresses).flat_map(|last| open(&connections, address(last), None, 1)).collect();
        connections.close_some();
        assert_eq!([closed(&user), closed(&stranger)], expected, "{addresses} addresses");
    }
}

#[tokio::test]
async fn the_file_descriptors_of_closed_connections_count_as_released() {
    for (ending, expected) in [(1usize, 1usize), (2, 0), (20, 0)] {
        let connections = Arc::new(Connections::default());
        let user = open(&connections, address(0), Some("operator"), 40);
        let stranger = open(&connections, address(1), None, ending);
        stranger.iter().for_each(|entry| entry.usage().close());
        connections.close_some();
        assert_eq!(closed(&user), expected, "{ending} closed before");
    }
}

#[tokio::test]
async fn stalled_handshakes_do_not_block_other_clients_behind_the_same_address() {
    let connections = Arc::new(Connections::default());
    let stalled: Vec<_> = (0..HANDSHAKES_PER_ADDRESS_MAX).map(|_| connections.accept(address(1))).collect();
    assert_eq!(closed(&stalled), 0);
    let new = connections.accept(address(1));
    assert_eq!([closed(&stalled[..1]), closed(&stalled[1..]), closed(&[new])], [1, 0, 0]);
    drop(stalled);
    let table = connections.table.lock();
    assert!(table.open.is_empty() && table.handshakes.is_empty());
}

#[test]
fn loopback_has_no_limit_of_handshakes_and_an_ipv6_network_counts_as_one_address() {
    let connections = Arc::new(Connections::default());
    let local: Vec<_> = (0..=HANDSHAKES_PER_ADDRESS_MAX).map(|_| connections.accept([127, 0, 0, 1].into())).collect();
    assert_eq!(closed(&local), 0);
    let [a, b, c] =
        ["2001:db8::1", "2001:db8::2:1", "2001:db8:0:1::1"].map(|text| network(text.parse().expect("IPv6")));
    assert_eq!((a == b, a == c), (true, false));
    assert_eq!(network("::ffff:192.0.2.1".parse().expect("IPv6")), address(1));
}

#[tokio::test]
async fn the_service_accounts_of_a_namespace_are_one_client() {
    let connections = Arc::new(Connections::new(LIMITS));
    let others = open(&connections, address(1), Some("kubelet"), 2);
    let account = |number| open(&connections, address(2), Some(&format!("system:serviceaccount:a:{number}")), 1);
    let greedy: Vec<Entry> = (1..LIMITS.connections).flat_map(account).collect();
    connections.enforce();
    assert_eq!([closed(&others), closed(&greedy)], [0, 3]);
}

#[tokio::test]
async fn the_header_tables_of_one_client_at_one_address_are_limited() {
    // A HEADERS frame and a DATA frame of 16 KiB each.
    let frame = |kind: u8, stream: u8| [vec![0, 0x40, 0, kind, 0, 0, 0, 0, stream], vec![0; 0x4000]].concat();
    let requests = (0..120).flat_map(|number| [frame(1, 2 * number + 1), frame(0, 2 * number + 1)]);
    let input = [daemon::frames::PREFACE.to_vec()].into_iter().chain(requests).collect::<Vec<_>>().concat();
    let connections = Arc::new(Connections::default());
    let quiet = open(&connections, address(1), Some("a"), 200);
    let greedy = open(&connections, address(1), Some("a"), 160);
    let other_user = open(&connections, address(1), Some("b"), 1);
    let other_address = open(&connections, address(2), Some("a"), 1);
    for entry in greedy.iter().chain(&other_user).chain(&other_address) {
        let mut stream = Metered::new(input.as_slice(), Arc::clone(entry.usage()), true);
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.expect("the input is within the limits");
        drop(entry.usage().begin());
    }
    connections.enforce();
    assert_eq!([closed(&quiet), closed(&other_user), closed(&other_address), closed(&greedy)], [0, 0, 0, 12]);
}

/// A panic here ends the accept loop, and with it the server.
#[test]
fn connections_may_be_authenticated_while_the_limits_are_enforced() {
    for limits in [LIMITS, Limits { connections: usize::MAX, unauthenticated: usize::MAX, ..LIMITS }] {
        let connections = Arc::new(Connections::new(limits));
        let entries = open(&connections, address(1), None, 2_000);
        entries.iter().for_each(|entry| entry.usage().hold(100));
        std::thread::scope(|scope| {
            let requests = scope.spawn(|| {
                for (number, entry) in entries.iter().enumerate() {
                    entry.usage().set_user(&Arc::new(UserInfo::new(number.to_string(), ["g"])));
                    std::thread::yield_now();
                }
            });
            while !requests.is_finished() {
                connections.enforce();
            }
        });
    }
}

#[tokio::test]
async fn the_responses_of_one_client_cannot_exceed_the_limit_between_two_checks() {
    use crate::http::{Body, BoxError};
    use http_body_util::{BodyExt, Full};
    const RESPONSES_MAX: usize = crate::http::usage::USER_RESPONSE_BYTES_MAX / (8 << 20);
    // A complete body also counts with its first piece of 1 MiB.
    for (is_streamed, mebibytes) in [(false, 7), (true, 8)] {
        let content = bytes::Bytes::from(vec![0; mebibytes << 20]);
        // Returns an unread response with its first frame.
        let respond = |entry: &Entry| {
            let streamed = Body::boxed(Full::new(content.clone()).map_err(BoxError::from));
            let mut body =
                if is_streamed { streamed } else { Body::full(content.clone()) }.delivered(entry.usage().begin());
            let frame = body.frame().now_or_never().expect("in memory").expect("a frame or an error");
            frame.ok().map(|frame| (body, frame))
        };
        let connections = Arc::new(Connections::default());
        let greedy = open(&connections, address(1), Some("pod"), 2 * RESPONSES_MAX);
        let unread: Vec<_> = greedy.iter().filter_map(respond).collect();
        assert_eq!([unread.len(), closed(&greedy)], [RESPONSES_MAX; 2]);
        let is_served = |user| respond(&open(&connections, address(1), Some(user), 1)[0]).is_some();
        drop(greedy);
        assert_eq!(
            ["pod", "other"].map(is_served),
            [false, true],
            "closed connections count until their memory is free"
        );
        drop(unread);
        assert!(is_served("pod"));
    }
}
