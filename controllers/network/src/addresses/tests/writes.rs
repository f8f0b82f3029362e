//! Runs the controller against an API server that rejects writes. The clock is paused.

use crate::Context;
use crate::addresses::{Options, start};
use api_client::{Cached, Informer, InformerFactory, Recorder};
use daemon::Supervisor;
use http::{Method, Request, Response};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::networking::v1::Ingress;
use kube::client::Body;
use kube::{Client, Resource};
use parking_lot::Mutex;
use serde_json::{Value, from_value, json};
use std::collections::HashMap;
use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

const POINTS: &str = "/status/loadBalancer/ingress";
const PATCH_DURATION: Duration = Duration::from_millis(300);
const NODES: [&str; 2] = ["127.0.0.1", "192.0.2.2"];

type Informers = (Arc<Informer<Service>>, Arc<Informer<Ingress>>);

/// The API server. Objects in the namespace `full` cannot grow, and those in `busy` always have a newer resourceVersion.
#[derive(Default)]
struct Api {
    objects: HashMap<String, Value>,
    informers: Option<Informers>,
    version: u64,
    is_down: bool,
    patches: usize,
    events: Vec<Value>,
}

impl Api {
    fn store(&mut self, name: &str, mut object: Value) {
        self.version += 1;
        object["metadata"]["resourceVersion"] = json!(self.version.to_string());
        self.objects.insert(name.to_owned(), object.clone());
        let (services, ingresses) = self.informers.as_ref().unwrap();
        if object["kind"] == "Service" {
            services.apply(from_value(object).unwrap());
        } else {
            ingresses.apply(from_value(object).unwrap());
        }
    }

    fn patch(&mut self, name: &str, patch: &Value) -> Result<Value, (u16, &'static str)> {
        self.patches += 1;
        if self.is_down {
            return Err((500, "etcdserver: no leader"));
        }
        let old = &self.objects[name];
        let (mut new, metadata) = (old.clone(), &old["metadata"]);
        if let Some(operations) = patch.as_array() {
            for operation in operations {
                match new.pointer_mut(operation["path"].as_str().unwrap()) {
                    Some(value) if operation["op"] == "replace" => *value = operation["value"].clone(),
                    Some(value) if *value == operation["value"] => {}
                    _ => return Err((422, "test failed")),
                }
            }
        } else if let Some(version) = patch["metadata"].get("resourceVersion")
            && (metadata["namespace"] == "busy" || *version != metadata["resourceVersion"])
        {
            return Err((409, "conflict"));
        } else {
            new["status"] = patch["status"].clone();
        }
        if metadata["namespace"] == "full" && new.to_string().len() > old.to_string().len() {
            return Err((500, "etcdserver: request is too large"));
        }
        self.store(name, new.clone());
        Ok(new)
    }
}

async fn respond(api: Arc<Mutex<Api>>, request: Request<Body>) -> Result<Response<Body>, Infallible> {
    let (head, body) = request.into_parts();
    let body: Value = serde_json::from_slice(&body.collect_bytes().await.unwrap()).unwrap_or_default();
    let query = head.uri.query().unwrap_or_default();
    let outcome = if query.contains("sendInitialEvents") {
        Err((422, "not supported"))
    } else if query.contains("watch=") {
        pending().await
    } else if head.method == Method::GET {
        Ok(json!({"metadata": {"resourceVersion": "1"}, "items": []}))
    } else if head.uri.path().ends_with("/status") {
        pass(PATCH_DURATION).await;
        api.lock().patch(head.uri.path().rsplit('/').nth(1).unwrap(), &body)
    } else {
        api.lock().events.push(body.clone());
        Ok(body)
    };
    let (code, body) = match outcome {
        Ok(body) => (200, body),
        Err((code, message)) => (code, json!({"status": "Failure", "code": code, "message": message})),
    };
    Ok(Response::builder().status(code).body(Body::from(body.to_string().into_bytes())).unwrap())
}

/// Advances the paused clock, and runs all timers in between.
async fn pass(duration: Duration) {
    tokio::time::timeout(duration, pending::<()>()).await.unwrap_err();
}

struct Cluster {
    api: Arc<Mutex<Api>>,
    context: Context,
}

impl Cluster {
    async fn start() -> Self {
        let (api, term) = (Arc::<Mutex<Api>>::default(), Supervisor::new());
        let served = Arc::clone(&api);
        let client = Client::new(tower::service_fn(move |request| respond(Arc::clone(&served), request)), "default");
        let recorder = Recorder::start(client.clone(), "test", &term);
        let context = Context { informers: InformerFactory::new(client.clone()), client, recorder, term };
        let options = Options {
            has_load_balancer: true,
            reserved_ports: Vec::new(),
            is_served: |_, _| true,
            ingress_ports: [80, 443],
            virtual_address: None,
        };
        start(&context, options);
        let cluster = Self { api, context };
        let informers = (cluster.informer().await, cluster.informer().await);
        cluster.api.lock().informers = Some(informers);
        let nodes = cluster.informer::<Node>().await;
        for address in NODES {
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}],
                "addresses": [{"type": "InternalIP", "address": address}]});
            nodes.apply(from_value(json!({"metadata": {"name": address}, "status": status})).unwrap());
        }
        cluster
    }

    async fn informer<K: Cached + Resource<DynamicType = ()>>(&self) -> Arc<Informer<K>> {
        let informer = self.context.informers.informer(&self.context.term);
        tokio::time::timeout(Duration::from_secs(10), informer.synced()).await.unwrap();
        informer
    }

    fn put(&self, namespace: &str, name: &str, mut object: Value) {
        object["metadata"] = json!({"namespace": namespace, "name": name, "uid": name});
        self.api.lock().store(name, object);
    }

    fn points(&self, name: &str) -> Value {
        self.api.lock().objects[name].pointer(POINTS).cloned().unwrap_or_default()
    }
}

fn service(ports: impl IntoIterator<Item = u16>, points: &Value) -> Value {
    let ports = Vec::from_iter(ports.into_iter().map(|port| json!({"port": port})));
    json!({"kind": "Service", "spec": {"type": "LoadBalancer", "ipFamilies": ["IPv4"], "ports": ports},
        "status": {"loadBalancer": {"ingress": points}}})
}

fn points(addresses: &[&str], ports: &[u16]) -> Value {
    let ports = Vec::from_iter(ports.iter().map(|port| json!({"port": port, "protocol": "TCP"})));
    addresses.iter().map(|ip| json!({"ip": ip, "ipMode": "VIP", "ports": ports})).collect()
}

#[tokio::test(start_paused = true)]
async fn a_load_balancer_whose_status_cannot_be_published_loses_an_occupied_address() {
    for namespace in ["full", "busy"] {
        let cluster = Cluster::start().await;
        cluster.put(namespace, "x", service(8080..8100, &points(&NODES, &[8080])));
        pass(Duration::from_secs(30)).await;
        assert_eq!(cluster.points("x"), points(&NODES, &[8080]));
        // Neither the earlier failure nor other writes in the namespace delay the withdrawal.
        (9000..9050).for_each(|port| cluster.put(namespace, &port.to_string(), service([port], &json!([]))));
        let container = json!({"name": "c", "ports": [{"containerPort": 80, "hostPort": 8080}]});
        let pod = json!({"metadata": {"namespace": "ops", "name": "p"},
            "spec": {"nodeName": NODES[0], "containers": [container]}});
        cluster.informer::<Pod>().await.apply(from_value(pod).unwrap());
        pass(Duration::from_secs(2)).await;
        assert_eq!(cluster.points("x"), points(&NODES[1..], &[8080]), "{namespace}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_load_balancer_does_not_take_the_node_port_of_another_service() {
    let cluster = Cluster::start().await;
    let mut balancer = service([30080, 30081], &json!([]));
    balancer["spec"]["ports"][1]["nodePort"] = json!(30081);
    cluster.put("tenant", "x", balancer);
    pass(Duration::from_secs(5)).await;
    assert_eq!(cluster.points("x"), points(&NODES, &[30080, 30081]));
    // The node ports of an ExternalName are not allocated, so a tenant can name any number there.
    for (kind, left) in [("ExternalName", &[30080, 30081][..]), ("NodePort", &[30081])] {
        let spec = json!({"type": kind, "ports": [{"port": 80, "nodePort": 30080}]});
        cluster.put("ops", "registry", json!({"kind": "Service", "spec": spec}));
        pass(Duration::from_secs(5)).await;
        assert_eq!(cluster.points("x"), points(&NODES, left), "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_port_does_not_free_the_other_ports_of_a_load_balancer() {
    let cluster = Cluster::start().await;
    cluster.put("ops", "x", service([8443, 32400], &json!([])));
    pass(Duration::from_secs(5)).await;
    let mut hostile = service([8443], &json!([]));
    hostile["spec"]["ports"][0]["nodePort"] = json!(32400);
    cluster.put("tenant", "y", hostile);
    pass(Duration::from_secs(5)).await;
    assert_eq!([cluster.points("x"), cluster.points("y")], [points(&NODES, &[8443]), json!([])]);
}

#[tokio::test(start_paused = true)]
async fn a_withdrawal_removes_old_ports_and_leaves_no_entry_without_ports() {
    for (old, left) in [(&[81, 82][..], points(&NODES, &[82])), (&[81], json!([])), (&[], json!([]))] {
        let cluster = Cluster::start().await;
        cluster.put("busy", "x", service([82, 83], &points(&NODES, old)));
        pass(Duration::from_secs(2)).await;
        assert_eq!(cluster.points("x"), left, "{old:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_withdrawal_does_not_restore_a_status_that_was_cleared() {
    let cluster = Cluster::start().await;
    cluster.put("busy", "x", service([82], &points(&NODES, &[81, 82])));
    // The informer does not show this yet.
    cluster.api.lock().objects.get_mut("x").unwrap()["status"]["loadBalancer"]["ingress"] = json!([]);
    pass(Duration::from_secs(2)).await;
    assert!(cluster.api.lock().patches > 1);
    assert_eq!(cluster.points("x"), json!([]));
}

#[tokio::test(start_paused = true)]
async fn objects_that_are_too_large_do_not_delay_other_namespaces() {
    let cluster = Cluster::start().await;
    for port in 9000..9020 {
        cluster.put("full", &format!("i{port}"), json!({"kind": "Ingress"}));
        cluster.put("full", &format!("s{port}"), service([port], &json!([])));
    }
    pass(Duration::from_secs(1)).await;
    cluster.put("shop", "service", service([81], &json!([])));
    cluster.put("shop", "ingress", json!({"kind": "Ingress"}));
    pass(Duration::from_secs(1)).await;
    assert_eq!(cluster.points("service"), points(&NODES, &[81]));
    assert_eq!(cluster.points("ingress"), json!([{"ip": NODES[0]}]));
}

#[tokio::test(start_paused = true)]
async fn a_status_that_is_too_large_is_reported_and_retried_rarely_despite_updates() {
    let cluster = Cluster::start().await;
    for _ in 0..400 {
        cluster.put("full", "x", json!({"kind": "Ingress"}));
        pass(Duration::from_secs(1)).await;
    }
    let api = cluster.api.lock();
    assert_eq!(api.patches, 2);
    assert!(api.events[0]["message"].as_str().unwrap().contains("too large"));
}

#[tokio::test(start_paused = true)]
async fn writes_and_withdrawals_resume_soon_after_an_outage() {
    let cluster = Cluster::start().await;
    cluster.api.lock().is_down = true;
    cluster.put("shop", "new", service([81], &json!([])));
    cluster.put("full", "old", service(8080..8100, &points(&NODES, &[82])));
    pass(Duration::from_secs(1000)).await;
    cluster.api.lock().is_down = false;
    pass(Duration::from_secs(11)).await;
    assert_eq!([cluster.points("new"), cluster.points("old")], [points(&NODES, &[81]), json!([])]);
}
