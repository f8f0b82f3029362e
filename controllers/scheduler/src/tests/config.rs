//! Tests of the configuration file and of extenders.

use crate::Config;
use crate::config::Connect;
use crate::testing::{Bench, node, pod};
use api_client::leader::NotLeading;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

pub(super) async fn parse(fields: &str) -> Result<Config, String> {
    parse_with(fields, kube::Client::try_from).await
}

async fn parse_with(fields: &str, connect: Connect) -> Result<Config, String> {
    let text = format!("apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n{fields}");
    Config::parse(&text, connect).await.map_err(|error| error.to_string())
}

// proves: SC-16
#[tokio::test]
async fn each_profile_has_its_own_plugins_and_arguments() {
    let text = "
leaderElection: {leaderElect: true}
profiles:
- schedulerName: default-scheduler
- schedulerName: packing
  pluginConfig: [{name: NodeResourcesFit, args: {kind: NodeResourcesFitArgs, scoringStrategy: {type: MostAllocated}}}]
- schedulerName: curve
  pluginConfig:
  - name: NodeResourcesFit
    args:
      scoringStrategy:
        type: RequestedToCapacityRatio
        requestedToCapacityRatio: {shape: [{utilization: 0, score: 0}, {utilization: 100, score: 10}]}
- schedulerName: tolerant
  plugins: {filter: {disabled: [{name: TaintToleration}]}}
- schedulerName: minimal
  plugins:
    multiPoint: {disabled: [{name: '*'}], enabled: [{name: PrioritySort}, {name: DefaultBinder}]}
    score: {enabled: [{name: NodeResourcesFit, weight: 2}]}
";
    let nodes = ["a", "b", "c taint=k:v:NoSchedule"];
    let mut bench = Bench::with(parse(text).await.unwrap(), &nodes, &["x cpu=2 node=a", "y cpu=1 node=b"]);
    for (name, expected) in
        [("default-scheduler", "b"), ("packing", "a"), ("curve", "a"), ("tolerant", "c"), ("minimal", "c")]
    {
        assert_eq!(bench.schedule(&format!("p spec={}", json!({"schedulerName": name}))), expected, "{name}");
    }
}

/// `kube-scheduler --write-config-to` lists all extension points.
#[tokio::test]
async fn the_extension_points_of_pod_groups_are_accepted_without_plugins() {
    for point in ["placementGenerate", "placementScore", "podGroupPostFilter"] {
        let error = async |set: Value| parse(&format!("profiles: {}", json!([{"plugins": {point: set}}]))).await.err();
        assert_eq!(error(json!({})).await, None);
        assert!(error(json!({"enabled": [{"name": "NodeName"}]})).await.unwrap().contains(point));
    }
}

#[tokio::test]
async fn errors_in_the_file_name_the_field() {
    for (fields, expected) in [
        ("profile: []", "unknown field `profile`"),
        ("podInitialBackoffSeconds: 11", "podMaxBackoffSeconds"),
        ("profiles: [{}, {}]", "profiles[0].schedulerName: Required value"),
        ("profiles: [{schedulerName: a}, {schedulerName: a}]", "profiles[1].schedulerName: Duplicate value"),
        ("profiles: [{plugins: {scores: {}}}]", "`scores`"),
        ("profiles: [{plugins: {score: {enabled: [{name: Other}]}}}]", "plugin \"Other\" does not exist"),
        ("profiles: [{plugins: {score: {enabled: [{name: NodeName}]}}}]", "does not extend Score"),
        ("profiles: [{plugins: {bind: {disabled: [{name: '*'}]}}}]", "Bind needs a plugin"),
        (
            "profiles: [{pluginConfig: [{name: InterPodAffinity, args: {hardPodAffinityWeight: 101}}]}]",
            "pluginConfig[0]: hardPod",
        ),
        ("extenders: [{urlPrefix: 'http://x', prioritizeVerb: p}]", "extenders[0]: prioritizeVerb needs"),
    ] {
        let error = parse(fields).await.err().unwrap_or_default();
        assert!(error.contains(expected), "{fields}: {error}");
    }
}

#[tokio::test]
async fn the_program_creates_the_clients_of_extenders() {
    let parsed = parse_with("extenders: [{urlPrefix: 'https://x'}]", |_| Err(kube::Error::TlsRequired)).await;
    let error = parsed.err().unwrap_or_default();
    assert!(error.contains("extenders[0]: TLS required"), "{error}");
}

/// An extender that rejects node a, prefers c, allows preemption only on b, and fails for the pod `bad`.
async fn serve(listener: TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while stream.read_line(&mut head).await.unwrap() > 2 {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
        let mut body = vec![0; length.parse().unwrap()];
        stream.read_exact(&mut body).await.unwrap();
        let request: Value = serde_json::from_slice(&body).unwrap();
        let response = match head.split(' ').nth(1).unwrap() {
            _ if request["Pod"]["metadata"]["name"] == "bad" => json!({"error": "broken"}),
            "/many-maps/filter" => json!({"NodeNames": ["a"], "more": vec![json!({"a": 0}); 60_000]}),
            "/long-error/filter" => json!({"Error": "x".repeat(100_000)}),
            "/long-reason/filter" => json!({"FailedNodes": {"a": "x".repeat(100_000)}}),
            "/long-body/bind" => json!({"more": "x".repeat(100_000)}),
            "/count/preempt" => {
                json!({"Error": format!("{} nodes", request["NodeNameToVictims"].as_object().unwrap().len())})
            }
            "/x/filter" => json!({"nodenames": ["b", "c"], "failedNodes": {"a": "too warm"}}),
            "/x/score" => json!([{"Host": "c", "Score": 10}]),
            "/x/preempt" => json!({"NodeNameToMetaVictims": {"b": request["NodeNameToMetaVictims"]["b"]}}),
            path => json!({"Error": format!("{path} {}", request["Node"])}),
        };
        // The scheduler closes the connection if the response is too long.
        let _ = stream.write_all(format!("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{response}").as_bytes()).await;
    }
}

// proves: SC-16
#[tokio::test]
async fn extenders_filter_score_preempt_and_bind() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/x", listener.local_addr().unwrap());
    let start = async |ignorable: bool| {
        let extender = json!({"urlPrefix": url, "filterVerb": "filter", "prioritizeVerb": "score", "preemptVerb": "preempt",
            "bindVerb": "bind", "weight": 1, "nodeCacheCapable": true, "ignorable": ignorable, "httpTimeout": "90s"});
        let running = ["x cpu=1 node=a", "y cpu=2 priority=1 node=b", "z cpu=3 node=c"];
        Bench::with(parse(&format!("extenders: [{extender}]")).await.unwrap(), &["a", "b", "c"], &running)
    };
    let checks = async {
        let mut bench = start(false).await;
        assert_eq!(bench.decide("p").await, "c");
        assert!(bench.decide("p cpu=3").await.starts_with("0/3 nodes are available: 1 too warm, 2 Insufficient cpu."));
        assert_eq!(bench.decide("p cpu=4 priority=5").await, "preempt y on b");
        assert_eq!(bench.decide("bad").await, format!("failed filter with extender at URL {url}: broken"));
        assert!(bench.profiles[0].bind(&pod("p"), "c").await.unwrap_err().message.ends_with("/x/bind \"c\""));
        assert_eq!(start(true).await.decide("bad").await, "a");
    };
    tokio::select! {
        () = serve(listener) => panic!("the extender has ended"),
        () = checks => {}
    }
}

/// A scheduler with the node a, and an extender that filters and binds.
async fn with_extender(url: &str) -> Bench {
    let extender = json!({"urlPrefix": url, "filterVerb": "filter", "bindVerb": "bind", "nodeCacheCapable": true,
        "httpTimeout": "90s"});
    Bench::with(parse(&format!("extenders: [{extender}]")).await.unwrap(), &["a"], &[])
}

#[tokio::test]
async fn the_responses_of_extenders_have_memory_limits() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let checks = async {
        for (path, expected) in [("many-maps", "bytes of memory"), ("long-error", "xxx"), ("long-reason", "xxx")] {
            let message = with_extender(&format!("http://{address}/{path}")).await.decide("p").await;
            assert!(message.contains(expected) && message.len() < 2_000, "{path}: {message:.200}");
        }
        let bench = with_extender(&format!("http://{address}/long-body")).await;
        let failure = bench.profiles[0].bind(&pod("p"), "a").await.unwrap_err();
        assert!(failure.message.ends_with("length limit exceeded"), "{failure:?}");
    };
    tokio::select! {
        () = serve(listener) => panic!("the extender has ended"),
        () = checks => {}
    }
}

#[tokio::test]
async fn a_former_leader_binds_no_pods_through_an_extender() {
    let bench = with_extender("http://127.0.0.1:1").await;
    bench.fence.close();
    let failure = bench.profiles[0].bind(&pod("p"), "a").await.unwrap_err();
    assert!(failure.message.ends_with(&NotLeading.to_string()), "{failure:?}");
}

#[tokio::test]
async fn the_victims_in_a_request_to_an_extender_are_limited() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/count", listener.local_addr().unwrap());
    let extender = json!({"urlPrefix": url, "preemptVerb": "preempt", "httpTimeout": "90s"});
    let mut bench = Bench::with(parse(&format!("extenders: [{extender}]")).await.unwrap(), &[], &[]);
    for number in 0..6 {
        bench.cache.set_node(node(&format!("n{number}")));
        bench.cache.confirm(&pod(&format!("v{number} cpu=4 node=n{number} image={}", "i".repeat(1_000_000))));
    }
    tokio::select! {
        () = serve(listener) => panic!("the extender has ended"),
        decision = bench.decide("p cpu=4 priority=5") => assert!(decision.ends_with(": 4 nodes"), "{decision}"),
    }
}
