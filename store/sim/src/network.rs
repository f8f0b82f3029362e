//! The network between members: delays, lost and repeated requests, lost responses, partitions in one direction or both.
//!
//! As on a real network, a delivered call runs to its end at the receiver, also if the caller does not wait any more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use store_simulated::peer::{CallError, Handler, Method, Target, Transport};
use store_simulated::simulation::process::Process;

use crate::trace::Trace;

/// Delays and losses of the network.
#[derive(Debug, Clone, Copy)]
pub struct NetworkConditions {
    /// Longest delay of a message, one way.
    pub delay_max: Duration,
    /// Share of messages that are lost.
    pub loss: f64,
    /// Share of requests that arrive a second time, at the same process. The caller gets the response to the first copy.
    pub repeated: f64,
}

/// A local network without faults.
pub const HEALTHY: NetworkConditions =
    NetworkConditions { delay_max: Duration::from_millis(2), loss: 0.0, repeated: 0.0 };

/// Longest message without entries.
const HEARTBEAT_BYTES_MAX: usize = 256;

/// All links.
pub struct Network {
    trace: Trace,
    inner: Mutex<Inner>,
}

struct Inner {
    random: StdRng,
    members: BTreeMap<u64, Endpoint>,
    cut: BTreeSet<(u64, u64)>,
    /// Additional delay of entries, by receiver.
    slow: BTreeMap<u64, Duration>,
    /// Bytes per second, by receiver. Each message has the whole rate for itself.
    rates: BTreeMap<u64, u32>,
    /// Additional delay of all requests and responses of a method.
    slow_methods: Vec<(Method, Duration)>,
    conditions: NetworkConditions,
    /// Delivered requests of one method, while they are recorded.
    recorded: Option<(Method, Vec<Request>)>,
}

/// A running member.
#[derive(Clone)]
struct Endpoint {
    process: Process,
    url: String,
    handler: Weak<dyn Handler>,
}

/// The connection of a member to the network, from its start to its end.
pub struct Port {
    network: Arc<Network>,
    process: Process,
    url: String,
    id: OnceLock<u64>,
}

/// A delivered request.
#[derive(Clone, Debug)]
pub struct Request {
    pub from: u64,
    pub to: u64,
    pub method: Method,
    pub body: Bytes,
}

impl Network {
    /// Creates a network without faults.
    pub fn new(seed: u64, trace: Trace) -> Arc<Network> {
        let inner = Inner {
            random: StdRng::seed_from_u64(seed),
            members: BTreeMap::new(),
            cut: BTreeSet::new(),
            slow: BTreeMap::new(),
            rates: BTreeMap::new(),
            slow_methods: Vec::new(),
            conditions: HEALTHY,
            recorded: None,
        };
        Arc::new(Network { trace, inner: Mutex::new(inner) })
    }

    /// Changes delays and losses.
    pub fn set_conditions(&self, conditions: NetworkConditions) {
        self.inner.lock().conditions = conditions;
    }

    /// Loses everything from `from` to `to`.
    pub fn cut(&self, from: u64, to: u64) {
        self.inner.lock().cut.insert((from, to));
    }

    /// Delays every message with entries to a member by `delay`.
    pub fn slow_down(&self, to: u64, delay: Duration) {
        self.inner.lock().slow.insert(to, delay);
    }

    /// Delays every request to a member by the time that its size takes at this rate.
    pub fn limit_rate(&self, to: u64, bytes_per_second: u32) {
        self.inner.lock().rates.insert(to, bytes_per_second);
    }

    /// Delays every request and response of a method by `delay`.
    pub fn slow_down_method(&self, method: Method, delay: Duration) {
        self.inner.lock().slow_methods.push((method, delay));
    }

    /// Ends all partitions and slow links.
    pub fn heal(&self) {
        let mut inner = self.inner.lock();
        inner.cut.clear();
        inner.slow.clear();
        inner.rates.clear();
        inner.slow_methods.clear();
    }

    /// Records the requests of one method from now on.
    pub fn record(&self, method: Method) {
        self.inner.lock().recorded = Some((method, Vec::new()));
    }

    /// Ends the recording.
    pub fn take_recorded(&self) -> Vec<Request> {
        self.inner.lock().recorded.take().map_or_else(Vec::new, |(_, requests)| requests)
    }

    /// Delivers a request once more, as a network may do.
    pub async fn repeat(&self, request: Request) -> Result<Bytes, String> {
        let endpoint = self.endpoint(request.to, &[]).ok_or("the member does not run")?;
        let handler = endpoint.handler.upgrade().ok_or("the member does not run")?;
        let Request { from, method, body, .. } = request;
        let response = endpoint.process.spawn(async move { handler.handle(from, method, body).await });
        response.await.map_err(|_| "the member has ended".to_owned())?
    }

    /// Creates the connection for a member that starts.
    pub fn port(self: &Arc<Self>, process: Process, url: String) -> Arc<Port> {
        Arc::new(Port { network: Arc::clone(self), process, url, id: OnceLock::new() })
    }

    /// Delay of a message, or `None` when it is lost.
    fn draw_delay(&self, from: u64, to: u64, method: Method, bytes: usize) -> Option<Duration> {
        let mut inner = self.inner.lock();
        let conditions = inner.conditions;
        let delay = inner.random.random_range(Duration::ZERO..=conditions.delay_max);
        let lost = inner.random.random_bool(conditions.loss) || inner.cut.contains(&(from, to));
        let has_entries = method == Method::Append && bytes > HEARTBEAT_BYTES_MAX;
        let slow = inner.slow.get(&to).copied().filter(|_| has_entries).unwrap_or_default();
        let slow_method = inner.slow_methods.iter().find(|(slow, _)| *slow == method);
        let transfer = inner.rates.get(&to).map_or(Duration::ZERO, |rate| Duration::from_secs(bytes as u64) / *rate);
        (!lost).then_some(delay + slow + transfer + slow_method.map_or(Duration::ZERO, |(_, delay)| *delay))
    }

    /// Delay after which a request arrives again, if it does.
    fn repetition(&self) -> Option<Duration> {
        let mut inner = self.inner.lock();
        let conditions = inner.conditions;
        (conditions.repeated > 0.0 && inner.random.random_bool(conditions.repeated))
            .then(|| inner.random.random_range(Duration::ZERO..=conditions.delay_max))
    }

    /// The member with this id. If it is 0, the one with one of these URLs.
    fn endpoint(&self, id: u64, urls: &[String]) -> Option<Endpoint> {
        let inner = self.inner.lock();
        let mut endpoints = inner.members.iter().filter(|(_, endpoint)| !endpoint.process.is_killed());
        let found = endpoints.find(|(other, endpoint)| **other == id || id == 0 && urls.contains(&endpoint.url));
        found.map(|(_, endpoint)| endpoint.clone())
    }
}

impl Port {
    async fn exchange(&self, from: u64, target: &Target, method: Method, request: Bytes) -> Result<Bytes, CallError> {
        let (network, to) = (&self.network, target.id);
        deliver(network.draw_delay(from, to, method, request.len())).await;
        network.trace.add("request", [from, to, method as u64, request.len() as u64]);
        let refused = || CallError::NotConnected("connection refused".into());
        let endpoint = network.endpoint(to, &target.urls).ok_or_else(refused)?;
        let handler = endpoint.handler.upgrade().ok_or_else(refused)?;
        if let Some((recorded, requests)) = &mut network.inner.lock().recorded
            && *recorded == method
        {
            requests.push(Request { from, to, method, body: request.clone() });
        }
        if let Some(delay) = network.repetition() {
            let (handler, request) = (endpoint.handler.clone(), request.clone());
            endpoint.process.spawn(async move {
                tokio::time::sleep(delay).await;
                if let Some(handler) = handler.upgrade() {
                    // The response to a copy is not needed.
                    let _ = handler.handle(from, method, request).await;
                }
            });
        }
        let response = endpoint.process.spawn(async move { handler.handle(from, method, request).await });
        // The process of the receiver has ended.
        let response = response.await.map_err(|_| CallError::Unreachable("connection reset".into()))?;
        deliver(network.draw_delay(to, from, method, 0)).await;
        network.trace.add("response", [from, to, method as u64, u64::from(response.is_ok())]);
        response.map_err(CallError::Rejected)
    }
}

#[async_trait]
impl Transport for Port {
    async fn call(&self, target: &Target, method: Method, request: Bytes, limit: Duration) -> Result<Bytes, CallError> {
        // A member that wants to join has no id yet.
        let from = self.id.get().copied().unwrap_or(0);
        let exchange = self.exchange(from, target, method, request);
        tokio::time::timeout(limit, exchange).await.unwrap_or(Err(CallError::Timeout))
    }

    async fn is_refused(&self, target: &Target, limit: Duration) -> bool {
        let Some(from) = self.id.get().copied() else { return false };
        let network = &self.network;
        let exchange = async {
            deliver(network.draw_delay(from, target.id, Method::Greet, 0)).await;
            let refused = network.endpoint(target.id, &target.urls).is_none();
            deliver(network.draw_delay(target.id, from, Method::Greet, 0)).await;
            refused
        };
        tokio::time::timeout(limit, exchange).await.unwrap_or(false)
    }

    fn serve(&self, member_id: u64, handler: Weak<dyn Handler>) {
        self.id.get_or_init(|| member_id);
        let endpoint = Endpoint { process: self.process.clone(), url: self.url.clone(), handler };
        self.network.inner.lock().members.insert(member_id, endpoint);
    }
}

async fn deliver(delay: Option<Duration>) {
    match delay {
        Some(delay) => tokio::time::sleep(delay).await,
        None => std::future::pending().await,
    }
}
