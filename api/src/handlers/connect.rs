//! `pods/exec`, `pods/attach` and `pods/portforward`: joins the connection of the client with one to the kubelet.
//!
//! `api_streams` has the protocols.

use super::Call;
use super::kubelets::{AskError, Endpoint, RESPONSE_TIMEOUT, error_text};
use crate::admission::dynamic;
use crate::auth::authz::Attributes;
use crate::http::query::escape;
use crate::http::{Body, Query, RequestBody, upgrade};
use ::http::{HeaderMap, Method, Request, Response};
use api_machinery::status::Status;
use api_machinery::value;
use api_streams::channels::{self, Streams};
use api_streams::client::Reply;
use api_streams::{headers, spdy, websocket};
use serde_json::{Value, json};

const PORT_FORWARD: &str = "portforward.k8s.io";
/// The WebSocket subprotocol that carries SPDY with [`PORT_FORWARD`].
const TUNNEL: &str = "SPDY/3.1+portforward.k8s.io";
/// Maximum number of ports in the query of a port-forward. Each needs two WebSocket channels, and a channel number is one byte.
const PORTS_MAX: usize = 128;

impl Call<'_> {
    /// Handles all subresources that lead to another machine, except the log.
    pub(super) async fn connect(&self, body: RequestBody) -> Result<Response<Body>, Status> {
        let info = &self.cx.info;
        if self.query().get("dryRun").is_some() {
            return Err(Status::bad_request("dryRun is not supported"));
        }
        let counted = self.handlers.forwarded.begin(&self.cx.user)?.with_head(self.cx, self.head);
        let response = match info.subresource() {
            "proxy" => self.proxy(body).await,
            _ if info.part_count() > 3 => Err(Status::unknown_resource()),
            _ if !matches!(self.head.method, Method::GET | Method::POST) => Err(Status::method_not_allowed()),
            "portforward" => self.port_forward().await,
            _ => self.command().await,
        };
        Ok(counted.until_end(response?, &self.handlers.closing, None))
    }

    /// Requires the verb `create`. A WebSocket begins with GET, for which the filter has only checked `get`.
    pub(super) async fn authorize_create(&self) -> Result<(), Status> {
        let attributes = Attributes { verb: "create", ..Attributes::of_request(&self.cx.user, &self.cx.info) };
        let decision = self.registry().authorizer().decide(&attributes).await;
        if decision.allowed { Ok(()) } else { Err(Status::not_authorized(&attributes.for_status(), &decision.reason)) }
    }

    /// Passes the options of a connection through webhooks and policies, without the fields that Go omits.
    pub(super) async fn admit_connection(&self, kind: &str, mut options: Value) -> Result<(), Status> {
        value::map_mut(&mut options, &[]).retain(|_, option| *option != false && *option != "" && *option != json!([]));
        api_machinery::meta::set_gvk(&mut options, "v1", kind);
        dynamic::connect(self.registry(), self.kind, &self.registry_cx(false), options).await
    }

    async fn command(&self) -> Result<Response<Body>, Status> {
        self.authorize_create().await?;
        let (action, query) = (self.cx.info.subresource(), self.query());
        let [stdin, stdout, stderr, tty] =
            ["stdin", "stdout", "stderr", "tty"].map(|name| query.flag(name) == Some(true));
        let streams = Streams { stdin, stdout, stderr, tty };
        let command: Vec<&str> = query.all("command").filter(|_| action == "exec").collect();
        let kind = if action == "exec" { "PodExecOptions" } else { "PodAttachOptions" };
        let options = json!({"stdin": stdin, "stdout": stdout, "stderr": stderr, "tty": tty, "command": command,
            "container": query.text("container")});
        self.admit_connection(kind, options).await?;
        let (container, node) = self.container_and_node().await?;
        let kubelet = self.kubelet_for_upgrade(&node).await?;
        let path =
            format!("/{action}/{}/{}/{container}?{}", self.namespace(), self.name(), command_query(&command, streams));
        if !self.offers(channels::V5) {
            return self.pass_upgrade(&kubelet, &path).await;
        }
        let accepted = self.accept_websocket(Some(channels::V5))?;
        // Errors are sent through the WebSocket, because browsers cannot read the response to a failed upgrade.
        let cause = match self.ask_for_upgrade(&kubelet, &Method::POST, &path, spdy::request(channels::V4)).await {
            Ok(Reply::Upgraded(_, node)) => {
                return upgrade::switch(self.head, accepted, move |client| channels::run(client, node, streams));
            }
            Ok(Reply::Response(response)) => {
                format!("unable to upgrade connection: {}", error_text(response).await.trim())
            }
            Err(status) => status.message.clone(),
        };
        upgrade::switch(self.head, accepted, |client| channels::fail(client, cause))
    }

    async fn port_forward(&self) -> Result<Response<Body>, Status> {
        self.authorize_create().await?;
        let ports = ports(self.query())?;
        self.admit_connection("PodPortForwardOptions", json!({"ports": ports})).await?;
        let node = self.read_core("pods", self.name(), super::log::node_of).await?;
        let kubelet = self.kubelet_for_upgrade(&node).await?;
        let query: Vec<String> = ports.iter().map(|port| format!("port={port}")).collect();
        let path = format!("/portForward/{}/{}?{}", self.namespace(), self.name(), query.join("&"));
        if !self.offers(TUNNEL) {
            return self.pass_upgrade(&kubelet, &path).await;
        }
        let accepted = self.accept_websocket(Some(TUNNEL))?;
        match self.ask_for_upgrade(&kubelet, &Method::POST, &path, spdy::request(PORT_FORWARD)).await? {
            Reply::Upgraded(_, node) => upgrade::switch(self.head, accepted, |client| websocket::tunnel(client, node)),
            rejected => upgrade::relay(self.head, rejected),
        }
    }

    fn offers(&self, protocol: &str) -> bool {
        websocket::protocols(&self.head.headers).any(|offered| offered == protocol)
    }

    async fn kubelet_for_upgrade(&self, node: &str) -> Result<Endpoint, Status> {
        if node.is_empty() {
            return Err(Status::bad_request(format!("pod {} does not have a host assigned", self.name())));
        }
        let kubelet = self.kubelet(node).await?;
        upgrade::pending(self.head).map(|_| kubelet)
    }

    /// Leaves the choice of the protocol to the client and the container runtime.
    async fn pass_upgrade(&self, kubelet: &Endpoint, path: &str) -> Result<Response<Body>, Status> {
        // Nodes get only the headers of the handshake, and not, for example, the cookies of a browser.
        let is_handshake = |name: &str| {
            matches!(name, "connection" | "upgrade" | "origin")
                || name == spdy::PROTOCOL
                || name.starts_with("sec-websocket-")
        };
        let all = headers::forwarded(&self.head.headers);
        if headers::upgrade(&all).is_none() {
            return Err(Status::bad_request("Upgrade request required"));
        }
        let kept = all.iter().filter(|(name, _)| is_handshake(name.as_str()));
        let headers = kept.map(|(name, value)| (name.clone(), value.clone())).collect();
        upgrade::relay(self.head, self.ask_for_upgrade(kubelet, &self.head.method, path, headers).await?)
    }

    async fn ask_for_upgrade(
        &self,
        kubelet: &Endpoint,
        method: &Method,
        path: &str,
        headers: HeaderMap,
    ) -> Result<Reply, Status> {
        let request = Request::builder().method(method).uri(path).body(Default::default());
        let mut request = request.map_err(|error| Status::bad_request(error.to_string()))?;
        *request.headers_mut() = headers;
        self.kubelets()?.send(self.cx.user.owner(), kubelet, request, Some(RESPONSE_TIMEOUT)).await.map_err(|error| {
            match error {
                AskError::Http(error) => Status::failure(500, "", error.to_string()),
                error => Status::failure(500, "", format!("error dialing backend: {error}")),
            }
        })
    }
}

/// The kubelet's query for exec and attach.
fn command_query(command: &[&str], streams: Streams) -> String {
    let flags =
        [("error=1", streams.stderr), ("input=1", streams.stdin), ("output=1", streams.stdout), ("tty=1", streams.tty)];
    let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag.to_owned());
    let command = command.iter().map(|word| format!("command={}", escape(word, b" ").replace(' ', "+")));
    command.chain(flags).collect::<Vec<_>>().join("&")
}

/// The ports of a port-forward with one of the older WebSocket protocols. SPDY names a port in each stream.
fn ports(query: &Query) -> Result<Vec<u16>, Status> {
    let parse = |port: &str| {
        port.parse().map_err(|_| Status::bad_request(format!("cannot convert to []int32: {port:?} is not a port")))
    };
    let ports: Vec<u16> =
        query.all("ports").flat_map(|ports| ports.split(',')).map(parse).collect::<Result<_, Status>>()?;
    if ports.len() > PORTS_MAX {
        return Err(Status::bad_request(format!("at most {PORTS_MAX} ports can be forwarded")));
    }
    Ok(ports)
}
