use super::*;

const QUEUED: Mode = Mode::Queue { queues: 64, hand: 6, length_max: 50 };
/// Hashes whose candidate queues are 0 to 5 and 20 to 25.
const FLOWS: [u64; 2] = [0, 20 * (1 + 64 * (1 + 63 * (1 + 62 * (1 + 61 * (1 + 60)))))];

fn at(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// A client that sends its next request after the response to the last one.
struct Client {
    flow: u64,
    seats: u32,
    response_time: Duration,
}

#[derive(Default)]
struct Served {
    requests: u64,
    longest_wait: Duration,
}

/// Runs the clients against a level with these seats, on a simulated clock.
fn simulate(seats_max: u32, clients: &[Client], end: Duration) -> Vec<Served> {
    let mut set = QueueSet::new(Duration::ZERO, QUEUED, seats_max);
    let mut served: Vec<Served> = clients.iter().map(|_| Served::default()).collect();
    let mut running: BTreeSet<(Duration, Key, usize)> = BTreeSet::new();
    let mut idle: Vec<usize> = (0..clients.len()).collect();
    let mut now = Duration::ZERO;
    while now < end {
        for client in std::mem::take(&mut idle) {
            let Client { flow, seats, response_time } = &clients[client];
            let key = set.start(now, *flow, Work::of(*seats), client).expect("the queues are long enough");
            if !set.is_waiting(key) {
                running.insert((now + *response_time, key, client));
            }
        }
        let (time, key, client) = running.pop_first().expect("some request always runs");
        now = time;
        set.finish(now, key);
        served[client].requests += 1;
        idle.push(client);
        for key in set.take_granted() {
            let client = *set.info_mut(key).expect("it runs");
            let waited = now - set.requests.get(key).expect("it runs").arrived;
            served[client].longest_wait = served[client].longest_wait.max(waited);
            running.insert((now + clients[client].response_time, key, client));
        }
        assert!(set.seats <= seats_max);
    }
    served
}

// proves: OP-01
#[test]
fn a_busy_flow_does_not_delay_others() {
    let busy = (0..200).map(|_| Client { flow: FLOWS[0], seats: 10, response_time: at(50) });
    let polite = Client { flow: FLOWS[1], seats: 1, response_time: at(1) };
    let clients: Vec<Client> = std::iter::once(polite).chain(busy).collect();
    let served = simulate(40, &clients, at(10_000));
    // The real time of running requests is not known yet, so one more of them can begin first.
    assert!(served[0].longest_wait <= at(2 * 50), "{:?}", served[0].longest_wait);
    assert!(served[1..].iter().any(|client| client.longest_wait > at(1_000)), "the busy flow waits for itself");
}

// proves: OP-01
#[test]
fn flows_share_seats_by_their_work_not_by_their_number_of_requests() {
    let clients = |flow: usize, seats: u32| move |_| Client { flow: FLOWS[flow], seats, response_time: at(10) };
    // As many queues of each flow have requests.
    let all: Vec<Client> = (0..60).map(clients(0, 1)).chain((0..60).map(clients(1, 5))).collect();
    let served = simulate(10, &all, at(60_000));
    let narrow: u64 = served[..60].iter().map(|client| client.requests).sum();
    let wide: u64 = served[60..].iter().map(|client| client.requests * 5).sum();
    let ratio = narrow as f64 / wide as f64;
    assert!((0.8..1.25).contains(&ratio), "{narrow} to {wide} seats");
}

#[test]
fn requests_without_a_seat_wait_are_rejected_or_are_exempt() {
    let queued = Mode::Queue { queues: 1, hand: 1, length_max: 2 };
    let table: [(Mode, &[Option<Rejection>]); 3] = [
        (Mode::Exempt, &[None, None, None, None]),
        (Mode::Reject, &[None, Some(Rejection::ConcurrencyLimit)]),
        (queued, &[None, None, None, Some(Rejection::QueueFull)]),
    ];
    for (mode, wanted) in table {
        let mut set = QueueSet::new(at(0), mode, 1);
        for wanted in wanted {
            assert_eq!(set.check(at(0), 7).err(), *wanted, "{mode:?}");
            assert_eq!(set.start(at(0), 7, Work::of(1), ()).err(), *wanted, "{mode:?}");
        }
    }
}

#[test]
fn a_freed_seat_goes_to_the_next_waiting_request() {
    let mut set = QueueSet::new(at(0), QUEUED, 1);
    let mut start = |now| set.start(at(now), 0, Work::of(1), now).expect("accepted");
    let [first, second, third] = [start(0), start(1), start(2)];
    assert!(!set.is_waiting(first) && set.is_waiting(second) && set.is_waiting(third));
    set.finish(at(3), second);
    assert_eq!(set.take_granted(), [], "the second has given up");
    set.finish(at(4), first);
    assert_eq!(set.take_granted(), [third]);
    set.finish(at(5), third);
    set.finish(at(5), first);
    assert!(set.is_idle() && set.seats() == 0 && set.active_queues == 0);
    assert_eq!(set.totals(), Totals { dispatched: 2, rejected: 1, cancelled: 1 });
}

#[test]
fn final_seats_are_freed_some_time_after_the_response() {
    let mut set = QueueSet::new(at(0), QUEUED, 2);
    let write = Work { seats: 1, final_seats: 4, final_time: at(5) };
    let write = set.start(at(0), 0, write, ()).expect("runs alone, because it is wider than the level");
    let read = set.start(at(0), 0, Work::of(1), ()).expect("waits");
    set.finish(at(10), write);
    assert!(set.is_waiting(read));
    assert_eq!(set.next_end(), Some(at(20)), "two seats for twice the time");
    set.advance(at(19));
    assert_eq!(set.take_granted(), []);
    set.advance(at(20));
    assert_eq!((set.take_granted(), set.next_end()), (vec![read], None));
}

#[test]
fn a_request_with_an_end_frees_its_seats_once() {
    for finished_at in [5, 10, 15] {
        let mut set = QueueSet::new(at(0), QUEUED, 1);
        let slow = set.start(at(0), 0, Work::of(1), ()).expect("runs");
        set.end_by(slow, at(10));
        let next = set.start(at(1), 0, Work::of(1), ()).expect("waits");
        assert_eq!(set.next_end(), Some(at(10)));
        set.finish(at(finished_at), slow);
        assert_eq!(set.take_granted(), [next]);
        set.finish(at(20), slow);
        assert_eq!((set.seats(), set.counts()), (1, (0, 1)), "finished at {finished_at}");
    }
}

#[test]
fn a_level_with_more_seats_lets_waiting_requests_run() {
    let mut set = QueueSet::new(at(0), QUEUED, 0);
    let keys: Vec<Key> = (0..3).map(|_| set.start(at(0), 0, Work::of(1), ()).expect("waits")).collect();
    assert_eq!(set.demand_mut().take(at(10)).highest, 3.0);
    set.configure(at(10), Mode::Reject, 2);
    assert_eq!(set.take_granted().len(), 2);
    assert_eq!(set.start(at(10), 0, Work::of(1), ()), Err(Rejection::ConcurrencyLimit));
    keys.into_iter().for_each(|key| set.finish(at(20), key));
    assert!(set.is_idle());
}

#[test]
fn a_queue_is_limited_while_the_free_seats_are_too_few_for_its_requests() {
    let mut set = QueueSet::new(at(0), Mode::Queue { queues: 1, hand: 1, length_max: 2 }, 3);
    for wanted in [None, None, None, Some(Rejection::QueueFull)] {
        assert_eq!(set.check(at(0), 7).err(), wanted);
        assert_eq!(set.start(at(0), 7, Work::of(2), ()).err(), wanted);
    }
}
