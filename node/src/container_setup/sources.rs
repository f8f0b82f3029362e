//! Fetches the ConfigMaps and secrets that a pod refers to, and returns their data by name.

use crate::locks::Locks;
use crate::slots::{Slot, Slots};
use api_client::errors::is_invalid_name;
use futures::future::BoxFuture;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service, ServiceSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{GetParams, ListParams};
use kube::{Client, Resource};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Maximum size of the objects that a pod's volumes, or the environment of one container, refer to.
const BYTES_MAX: usize = 64 << 20;
/// Maximum number of these objects. Each needs a request.
const OBJECTS_MAX: usize = 1000;
/// Memory of an entry besides the text of its key and value. An object can have 100,000 tiny entries.
const ENTRY_BYTES: usize = 64;
/// Estimated memory of the error of an unreadable object, besides its text.
const ERROR_BYTES: usize = 512;
/// Objects that are longer together need a slot, because all pods of a node fetch theirs at the same time after a start.
const SMALL_BYTES_MAX: usize = 1 << 20;
/// Responses that are longer together need a slot, too. Their metadata is not kept, but takes time to read.
const SMALL_RESPONSES_BYTES_MAX: usize = 4 << 20;
/// Pods and containers whose long objects are in memory at the same time.
const SLOTS: usize = 2;
/// Longest wait for a slot. The pod's worker then tries again later.
const SLOT_WAIT_MAX: Duration = Duration::from_secs(5);

/// Services that are listed at a time: each can have more than a megabyte.
const SERVICES_PAGE: u32 = 50;
/// Maximum number of ports of a namespace's services. Each becomes seven variables, and the kernel accepts an environment of 6 MiB.
const SERVICE_PORTS_MAX: usize = 20_000;

/// The objects cannot be fetched.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error(transparent)]
    Api(#[from] kube::Error),
    #[error("the ConfigMaps and secrets are longer than {} bytes", BYTES_MAX)]
    TooLong,
    #[error("there are more than {} ConfigMaps and secrets", OBJECTS_MAX)]
    TooMany,
    #[error("waiting for other pods with long ConfigMaps and secrets")]
    Busy,
    #[error(
        "the services of the namespace have more than {} ports, too many for environment variables; set \
         enableServiceLinks to false",
        SERVICE_PORTS_MAX
    )]
    TooManyPorts,
}

/// Kinds of objects that contain data for pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    ConfigMap,
    Secret,
}

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Self::ConfigMap => "ConfigMap",
            Self::Secret => "Secret",
        }
    }

    fn resource(self) -> &'static str {
        match self {
            Self::ConfigMap => "configmap",
            Self::Secret => "secret",
        }
    }
}

/// Values by key.
type Data = BTreeMap<String, Vec<u8>>;

/// Fetches the objects for all pods of a node, and limits how many of them are in memory.
pub struct Fetcher {
    client: Client,
    slots: Slots,
    /// Limits concurrent lists of services.
    lists: Arc<Slots>,
    /// The number of lists of services that have begun.
    lists_begun: AtomicU64,
    /// The newest list of each namespace, kept only while pods wait for it.
    last_lists: Locks<LastList>,
}

/// The newest list of the services of a namespace.
#[derive(Default)]
struct LastList {
    /// The value of `lists_begun` when this list had begun; 0 if there is no list.
    number: u64,
    /// Polled by the pod that holds the lock. `None` when `services` has its result.
    running: Option<BoxFuture<'static, Result<Vec<Service>, FetchError>>>,
    services: Vec<Service>,
}

/// The fetched objects; `None` for those that do not exist.
#[derive(Debug, Default)]
pub struct Sources {
    found: HashMap<(Kind, String), Option<Data>>,
    /// The objects whose request has failed.
    failed: BTreeMap<(Kind, String), kube::Error>,
    bytes: usize,
    response_bytes: usize,
    /// The slot for long objects.
    slot: Option<Slot>,
    /// True if only some of the pod's objects were requested.
    pub(super) is_partial: bool,
}

impl Fetcher {
    pub fn new(client: Client) -> Self {
        Self {
            client,
            slots: Slots::new(SLOTS),
            lists: Arc::new(Slots::new(SLOTS)),
            lists_begun: AtomicU64::new(0),
            last_lists: Locks::default(),
        }
    }

    /// Fetches the `wanted` objects of a namespace for environment variables, which ignore the `binaryData` of ConfigMaps.
    ///
    /// # Errors
    /// A request to the API server failed, the objects are too long, or too many other pods have long ones.
    pub async fn fetch_for_variables(
        &self,
        namespace: &str,
        wanted: &BTreeSet<(Kind, String)>,
    ) -> Result<Sources, FetchError> {
        let mut sources =
            self.fetch_with(namespace, wanted, |object| ConfigMap { binary_data: None, ..object }).await?;
        match sources.failed.pop_first() {
            Some((_, error)) => Err(error.into()),
            None => Ok(sources),
        }
    }

    /// Fetches the `wanted` objects for volumes. The error of a request is returned only by [`Sources::data`] for its object.
    pub(super) async fn fetch_for_volumes(
        &self,
        namespace: &str,
        wanted: &BTreeSet<(Kind, String)>,
    ) -> Result<Sources, FetchError> {
        self.fetch_with(namespace, wanted, |object| object).await
    }

    /// `trim` removes the parts of a ConfigMap that are not needed.
    async fn fetch_with(
        &self,
        namespace: &str,
        wanted: &BTreeSet<(Kind, String)>,
        trim: fn(ConfigMap) -> ConfigMap,
    ) -> Result<Sources, FetchError> {
        if wanted.len() > OBJECTS_MAX {
            return Err(FetchError::TooMany);
        }
        let [config_maps, secrets] =
            [ConfigMap::url_path(&(), Some(namespace)), Secret::url_path(&(), Some(namespace))]
                .map(kube::core::Request::new);
        let mut sources = Sources::default();
        for (kind, name) in wanted {
            let fetched = match kind {
                Kind::ConfigMap => self.get(&config_maps, name, &mut sources.response_bytes).await.map(|found| {
                    let object =
                        |Payload { data, binary_data }| ConfigMap { data, binary_data, ..ConfigMap::default() };
                    sources.insert_config_map(name, found.map(object).map(trim));
                }),
                Kind::Secret => self.get(&secrets, name, &mut sources.response_bytes).await.map(|found| {
                    sources.insert_secret(name, found.map(|Payload { data, .. }| Secret { data, ..Secret::default() }));
                }),
            };
            if let Err(error) = fetched {
                sources.bytes += ERROR_BYTES + name.len() + error.to_string().len();
                sources.failed.insert((*kind, name.clone()), error);
            }
            if sources.bytes > BYTES_MAX {
                return Err(FetchError::TooLong);
            }
            let is_long = sources.bytes > SMALL_BYTES_MAX || sources.response_bytes > SMALL_RESPONSES_BYTES_MAX;
            if is_long && !sources.has_slot() {
                sources.slot = Some(self.slot(namespace).await?);
            }
        }
        Ok(sources)
    }

    /// Reads the data of an object; `None` if it does not exist. Adds the length of the response to `response_bytes`.
    async fn get<V: DeserializeOwned>(
        &self,
        objects: &kube::core::Request,
        name: &str,
        response_bytes: &mut usize,
    ) -> kube::Result<Option<Payload<V>>> {
        let request = match objects.get(name, &GetParams::default()).map_err(kube::Error::BuildRequest) {
            Err(error) if is_invalid_name(&error) => return Ok(None),
            request => request?,
        };
        let text = match self.client.request_text(request).await {
            Err(kube::Error::Api(status)) if status.is_not_found() => return Ok(None),
            response => response?,
        };
        *response_bytes += text.len();
        serde_json::from_str(&text).map(Some).map_err(kube::Error::SerdeError)
    }

    /// Waits for a slot, which a pod needs to keep large ConfigMaps, Secrets or volume files in memory.
    pub(super) async fn slot(&self, namespace: &str) -> Result<Slot, FetchError> {
        tokio::time::timeout(SLOT_WAIT_MAX, self.slots.acquire(namespace)).await.map_err(|_| FetchError::Busy)
    }

    /// Lists the services for which a pod of this namespace gets environment variables.
    ///
    /// # Errors
    /// A request to the API server failed, or the services have more ports than an environment can contain.
    pub async fn services(&self, namespace: &str, links: bool) -> Result<Vec<Service>, FetchError> {
        let request =
            services_in("default").get("kubernetes", &Default::default()).map_err(kube::Error::BuildRequest)?;
        let mut found = match self.client.request(request).await {
            Err(kube::Error::Api(status)) if status.is_not_found() => Vec::new(),
            service => vec![ServiceAddress::into_service(service?)],
        };
        if links {
            found.extend(self.shared_list(namespace).await?);
        }
        Ok(found)
    }

    /// Returns a list that has begun after this call. Pods that wait share one, and continue it if the first of them times out.
    /// Otherwise the wait of many pods would use up their time limits, and no list would ever be completed.
    async fn shared_list(&self, namespace: &str) -> Result<Vec<Service>, FetchError> {
        let begun_before = self.lists_begun.load(Ordering::SeqCst);
        let mut last = self.last_lists.lock(namespace.to_owned()).await;
        if last.number <= begun_before {
            let number = self.lists_begun.fetch_add(1, Ordering::SeqCst) + 1;
            let list = list_services(self.client.clone(), Arc::clone(&self.lists), namespace.to_owned());
            *last = LastList { number, running: Some(Box::pin(list)), services: Vec::new() };
        }
        if let Some(running) = &mut last.running {
            let outcome = running.await;
            // After an error, the next pod begins another list.
            let number = std::mem::take(&mut *last).number;
            *last = LastList { number, running: None, services: outcome? };
        }
        Ok(last.services.clone())
    }
}

/// The number of requests that fetching these objects takes. Too many objects are rejected without one.
pub(super) fn requests_for(wanted: &BTreeSet<(Kind, String)>) -> usize {
    if wanted.len() > OBJECTS_MAX { 0 } else { wanted.len() }
}

async fn list_services(client: Client, slots: Arc<Slots>, namespace: String) -> Result<Vec<Service>, FetchError> {
    let _slot = slots.acquire(&namespace).await;
    let (mut found, mut ports) = (Vec::new(), 0);
    let mut next = Some(ListParams::default().limit(SERVICES_PAGE));
    while let Some(page) = next {
        let request = services_in(&namespace).list(&page).map_err(kube::Error::BuildRequest)?;
        let keep = |service: ServiceAddress| {
            ports += service.spec.as_ref().and_then(|spec| spec.ports.as_ref()).map_or(0, Vec::len);
            if ports <= SERVICE_PORTS_MAX {
                found.push(service.into_service());
            }
        };
        let list = api_client::lists::for_each(&client, request, keep).await;
        if ports > SERVICE_PORTS_MAX {
            return Err(FetchError::TooManyPorts);
        }
        let token = list?.continue_.filter(|token| !token.is_empty());
        next = token.map(|token| page.continue_token(&token));
    }
    Ok(found)
}

fn services_in(namespace: &str) -> kube::core::Request {
    kube::core::Request::new(Service::url_path(&(), Some(namespace)))
}

impl Sources {
    pub(super) fn has_slot(&self) -> bool {
        self.slot.is_some()
    }

    /// Adds a ConfigMap; `None` if it does not exist.
    pub fn insert_config_map(&mut self, name: &str, object: Option<ConfigMap>) {
        let data = object.map(|object| {
            let texts = object.data.into_iter().flatten().map(|(key, value)| (key, value.into_bytes()));
            texts.chain(object.binary_data.into_iter().flatten().map(|(key, value)| (key, value.0))).collect()
        });
        self.insert(Kind::ConfigMap, name, data);
    }

    /// Adds a secret; `None` if it does not exist.
    pub fn insert_secret(&mut self, name: &str, object: Option<Secret>) {
        let data = object.map(|object| object.data.into_iter().flatten().map(|(key, value)| (key, value.0)).collect());
        self.insert(Kind::Secret, name, data);
    }

    fn insert(&mut self, kind: Kind, name: &str, data: Option<Data>) {
        self.bytes += data.iter().flatten().map(|(key, value)| ENTRY_BYTES + key.len() + value.len()).sum::<usize>();
        self.found.insert((kind, name.to_owned()), data);
    }

    /// Returns the data of an object; `None` if the object is missing and `optional`.
    ///
    /// # Errors
    /// The request for the object failed, or a required object is missing. The latter has the kubelet's message.
    pub fn data(&self, kind: Kind, name: &str, optional: bool) -> Result<Option<&BTreeMap<String, Vec<u8>>>, String> {
        let key = (kind, name.to_owned());
        if let Some(error) = self.failed.get(&key) {
            return Err(format!("failed to get {} {name:?}: {error}", kind.resource()));
        }
        if self.is_partial && !self.found.contains_key(&key) {
            return Err(format!("{} {name:?} was not read", kind.resource()));
        }
        match self.found.get(&key).and_then(Option::as_ref) {
            None if !optional => Err(format!("{} {name:?} not found", kind.resource())),
            found => Ok(found),
        }
    }
}

/// The data of a ConfigMap or secret. Its metadata is skipped: `managedFields` can take 30 MB when decoded.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Payload<V> {
    data: Option<BTreeMap<String, V>>,
    binary_data: Option<BTreeMap<String, ByteString>>,
}

/// The parts of a Service that environment variables need. The others can be large, and kube-apiserver accepts times in them that
/// [`Service`] cannot hold.
#[derive(Deserialize)]
struct ServiceAddress {
    #[serde(default)]
    metadata: ServiceName,
    spec: Option<ServiceSpec>,
}

#[derive(Default, Deserialize)]
struct ServiceName {
    name: Option<String>,
    namespace: Option<String>,
}

impl ServiceAddress {
    fn into_service(self) -> Service {
        let ServiceName { name, namespace } = self.metadata;
        let spec = self.spec.map(|spec| ServiceSpec {
            cluster_ip: spec.cluster_ip,
            ports: spec.ports,
            ..ServiceSpec::default()
        });
        Service { metadata: ObjectMeta { name, namespace, ..ObjectMeta::default() }, spec, status: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body;
    use axum::http::{Request, Response};
    use serde_json::json;
    use std::convert::Infallible;

    /// Every object has a million bytes.
    fn fetcher() -> Fetcher {
        let object = json!({"metadata": {"name": "x"}, "data": {"k": "x".repeat(1_000_000)}}).to_string();
        let respond = move |_: Request<kube::client::Body>| {
            std::future::ready(Ok::<_, Infallible>(Response::new(Body::from(object.clone()))))
        };
        Fetcher::new(Client::new(tower::service_fn(respond), "default"))
    }

    fn wanted(count: i32) -> BTreeSet<(Kind, String)> {
        (0..count).map(|number| (Kind::ConfigMap, number.to_string())).collect()
    }

    #[tokio::test]
    async fn objects_that_are_too_long_together_are_not_all_fetched() {
        let fetcher = fetcher();
        assert!(fetcher.fetch_for_variables("a", &wanted(3)).await.is_ok());
        let error = fetcher.fetch_for_variables("a", &wanted(1000)).await.unwrap_err();
        assert_eq!(error.to_string(), "the ConfigMaps and secrets are longer than 67108864 bytes");
    }

    #[tokio::test]
    async fn the_errors_of_unreadable_objects_count_towards_the_limits() {
        let respond = |_: Request<kube::client::Body>| async { Err::<Response<Body>, _>("x".repeat(600_000)) };
        let fetcher = Fetcher::new(Client::new(tower::service_fn(respond), "default"));
        assert!(!fetcher.fetch_for_volumes("a", &wanted(1)).await.unwrap().has_slot());
        assert!(fetcher.fetch_for_volumes("a", &wanted(2)).await.unwrap().has_slot());
        assert!(matches!(fetcher.fetch_for_volumes("a", &wanted(200)).await, Err(FetchError::TooLong)));
    }

    #[tokio::test]
    async fn services_are_listed_in_pages_without_their_annotations() {
        let service = |name: i32| {
            let annotations = json!({"a": "x".repeat(1_000_000)});
            let ports: Vec<_> = (1..=SERVICE_PORTS_MAX / 4).map(|port| json!({"port": port})).collect();
            json!({"metadata": {"name": name.to_string(), "annotations": annotations}, "spec": {"ports": ports}})
        };
        // Each page has one service and a token with the number of the next one.
        let respond = move |request: Request<kube::client::Body>| {
            let query = request.uri().query().unwrap_or_default();
            let next: i32 = query.split("continue=").nth(1).map_or(1, |token| token.parse().unwrap());
            let more = if next % 10 == 0 { String::new() } else { (next + 1).to_string() };
            let list = match request.uri().path().ends_with("/services") {
                true => json!({"metadata": {"continue": more}, "items": [service(next)]}),
                false => service(0),
            };
            std::future::ready(Ok::<_, Infallible>(Response::new(Body::from(list.to_string()))))
        };
        let fetcher = Fetcher::new(Client::new(tower::service_fn(respond), "default"));
        let error = fetcher.services("a", true).await.unwrap_err();
        assert!(matches!(error, FetchError::TooManyPorts), "{error}");
        let found = fetcher.services("a", false).await.unwrap();
        assert_eq!((found.len(), found[0].metadata.annotations.as_ref()), (1, None));
    }

    #[tokio::test(start_paused = true)]
    async fn few_pods_have_long_objects_in_memory_at_the_same_time() {
        let fetcher = fetcher();
        let mut long = Vec::new();
        for namespace in 0..SLOTS {
            long.push(fetcher.fetch_for_variables(&namespace.to_string(), &wanted(3)).await.unwrap());
        }
        let error = fetcher.fetch_for_variables("a", &wanted(3)).await.unwrap_err();
        assert_eq!(error.to_string(), "waiting for other pods with long ConfigMaps and secrets");
        assert!(fetcher.fetch_for_variables("a", &wanted(1)).await.is_ok(), "other pods do not wait");
        long.pop();
        assert!(fetcher.fetch_for_variables("a", &wanted(3)).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn one_namespace_cannot_take_all_slots_for_long_objects() {
        let fetcher = fetcher();
        let mut long = Vec::new();
        for _ in 0..SLOTS {
            long.push(fetcher.fetch_for_variables("a", &wanted(2)).await);
        }
        assert!(long[0].is_ok() && fetcher.fetch_for_variables("b", &wanted(2)).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_lists_of_services_do_not_delay_other_namespaces() {
        let respond = |request: Request<kube::client::Body>| {
            let is_slow = request.uri().path().ends_with("/namespaces/a/services");
            async move {
                if is_slow {
                    std::future::pending::<()>().await;
                }
                Ok::<_, Infallible>(Response::new(Body::from(json!({"metadata": {}, "items": []}).to_string())))
            }
        };
        let (fetcher, limit) =
            (Fetcher::new(Client::new(tower::service_fn(respond), "default")), Duration::from_secs(60));
        let mut slow = Box::pin(futures::future::join_all((0..SLOTS).map(|_| fetcher.services("a", true))));
        assert!(tokio::time::timeout(limit, &mut slow).await.is_err());
        tokio::time::timeout(limit, fetcher.services("b", true)).await.expect("a slot is free").unwrap();
    }

    /// A list takes a second. Its only service is named after the number of the list.
    fn slow_fetcher() -> Fetcher {
        let lists = Arc::new(AtomicU64::new(0));
        let respond = move |request: Request<kube::client::Body>| {
            let lists = Arc::clone(&lists);
            async move {
                let mut body = json!({"metadata": {}});
                if request.uri().path().ends_with("/services") {
                    let number = lists.fetch_add(1, Ordering::Relaxed);
                    body["items"] = json!([{"metadata": {"name": number.to_string()}}]);
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                Ok::<_, Infallible>(Response::new(Body::from(body.to_string())))
            }
        };
        Fetcher::new(Client::new(tower::service_fn(respond), "default"))
    }

    #[tokio::test(start_paused = true)]
    async fn a_list_of_services_continues_if_the_pod_that_began_it_gives_up() {
        let fetcher = slow_fetcher();
        let within = async |milliseconds| {
            tokio::time::timeout(Duration::from_millis(milliseconds), fetcher.services("a", true)).await
        };
        // The second pod begins a list after 100 ms, when the others wait already.
        let found = futures::future::join_all([100, 500, 900, 1300].map(within)).await;
        assert_eq!(Vec::from_iter(found.iter().map(Result::is_ok)), [false, false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_pods_share_a_list_of_services_that_began_after_their_request() {
        let fetcher = slow_fetcher();
        let list_at = async |milliseconds| {
            tokio::time::sleep(Duration::from_millis(milliseconds)).await;
            fetcher.services("a", true).await.unwrap().pop().unwrap().metadata.name.unwrap()
        };
        let found = futures::future::join_all([0, 300, 600, 900, 1200, 1500, 9000].map(list_at)).await;
        assert_eq!(found, ["0", "1", "1", "1", "2", "2", "3"]);
    }

    #[tokio::test]
    async fn services_are_decoded_one_at_a_time() {
        let ports = vec![r#"{"port":1}"#; SERVICE_PORTS_MAX + 1].join(",");
        // The second item is invalid, so the page cannot be decoded as a whole.
        let page = [r#"{"metadata":{},"items":[{"spec":{"ports":["#, ports.as_str(), "]}},0]}"].concat();
        let respond = move |_: Request<kube::client::Body>| {
            std::future::ready(Ok::<_, Infallible>(Response::new(Body::from(page.clone()))))
        };
        let fetcher = Fetcher::new(Client::new(tower::service_fn(respond), "default"));
        let error = fetcher.services("a", true).await.unwrap_err();
        assert!(matches!(error, FetchError::TooManyPorts), "{error}");
    }

    #[tokio::test]
    async fn binary_data_is_fetched_only_for_volumes() {
        let object = json!({"metadata": {"name": "0"}, "data": {"text": "a"}, "binaryData": {"binary": "AA=="}});
        let server = api_client::testing::Server::with([("/api/v1/namespaces/a/configmaps/0", object)]);
        let fetcher = Fetcher::new(server.client());
        let keys =
            |sources: Sources| sources.found.into_values().flatten().flat_map(Data::into_keys).collect::<Vec<_>>();
        assert_eq!(keys(fetcher.fetch_for_variables("a", &wanted(1)).await.unwrap()), ["text"]);
        assert_eq!(keys(fetcher.fetch_for_volumes("a", &wanted(1)).await.unwrap()), ["binary", "text"]);
    }

    #[tokio::test]
    async fn metadata_is_not_decoded_but_counts_for_the_slots() {
        let metadata = json!({"managedFields": "x".repeat(1_000_000)});
        let object = json!({"metadata": metadata, "data": {"k": "eA=="}}).to_string();
        let respond = move |_: Request<kube::client::Body>| {
            std::future::ready(Ok::<_, Infallible>(Response::new(Body::from(object.clone()))))
        };
        let fetcher = Fetcher::new(Client::new(tower::service_fn(respond), "default"));
        let both = [Kind::ConfigMap, Kind::Secret].map(|kind| (kind, "x".to_owned())).into();
        let sources = fetcher.fetch_for_variables("a", &both).await.unwrap();
        assert_eq!(sources.data(Kind::ConfigMap, "x", false).unwrap().unwrap()["k"], b"eA==");
        assert_eq!(sources.data(Kind::Secret, "x", false).unwrap().unwrap()["k"], b"x");
        assert!(!sources.has_slot());
        assert!(fetcher.fetch_for_variables("a", &wanted(5)).await.unwrap().has_slot());
    }

    #[tokio::test]
    async fn a_name_cannot_change_the_request() {
        let server = api_client::testing::Server::default();
        let wanted = [(Kind::Secret, "?watch=1".to_owned())].into();
        let fetched = Fetcher::new(server.client()).fetch_for_variables("a", &wanted).await;
        assert_eq!(server.requests(), ["GET /api/v1/namespaces/a/secrets/%3Fwatch=1"]);
        assert!(fetched.is_ok());
    }

    #[test]
    fn tiny_entries_count_with_the_memory_that_they_occupy() {
        let data = (0..20_000).map(|number| (number.to_string(), String::new())).collect();
        let mut sources = Sources::default();
        sources.insert_config_map("a", Some(ConfigMap { data: Some(data), ..ConfigMap::default() }));
        assert!(sources.bytes > SMALL_BYTES_MAX);
    }

    #[tokio::test]
    async fn only_the_address_of_a_service_must_be_decodable() {
        // Valid for kube-apiserver, but later than the types of this program can hold.
        let metadata = json!({"name": "kubernetes", "managedFields": [{"time": "9999-12-31T23:59:59Z"}]});
        let service = json!({"metadata": metadata, "spec": {"clusterIP": "10.0.0.1", "ports": [{"port": 443}]}});
        let respond = move |request: Request<kube::client::Body>| {
            let is_list = request.uri().path().ends_with("/services");
            let body = if is_list { json!({"metadata": {}, "items": [service]}) } else { service.clone() };
            std::future::ready(Ok::<_, Infallible>(Response::new(Body::from(body.to_string()))))
        };
        let fetcher = Fetcher::new(Client::new(tower::service_fn(respond), "default"));
        let found = fetcher.services("a", true).await.unwrap();
        let addresses: Vec<_> = found.into_iter().filter_map(|service| service.spec?.cluster_ip).collect();
        assert_eq!(addresses, ["10.0.0.1"; 2]);
    }
}
