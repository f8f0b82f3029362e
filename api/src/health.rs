//! The endpoints `/livez`, `/readyz` and `/healthz`, which run named checks, and the metrics of these checks.
//!
//! As in kube-apiserver, each check has a path such as `/livez/etcd`, and `?verbose` and `?exclude=` are supported.

use crate::http::{Body, Query, respond};
use ::http::{HeaderValue, Response, StatusCode};
use async_trait::async_trait;
use parking_lot::Mutex;
use prometheus::{IntCounterVec, IntGaugeVec, Opts, Registry, TextEncoder};
use std::collections::HashSet;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

/// A check that takes longer fails (kube-apiserver's value for its etcd check).
pub const CHECK_SECONDS_MAX: u64 = 2;

/// A health check.
#[async_trait]
pub trait Check: Send + Sync {
    /// The name in paths and responses.
    fn name(&self) -> &'static str;

    /// True if the endpoint runs this check. A failed check of `/livez` causes a restart of the server; one that only
    /// `/readyz` runs takes the server out of load balancing.
    fn counts_for(&self, root: Root) -> bool;

    /// # Errors
    /// The reason why the check fails. Only the path of this check returns it.
    async fn check(&self) -> Result<(), String>;
}

/// A health endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Root {
    /// The deprecated endpoint.
    Healthz,
    /// Fails if the process has to be restarted.
    Livez,
    /// Fails if the server should get no requests.
    Readyz,
}

impl Root {
    const ALL: [Self; 3] = [Self::Healthz, Self::Livez, Self::Readyz];

    const fn name(self) -> &'static str {
        match self {
            Self::Healthz => "healthz",
            Self::Livez => "livez",
            Self::Readyz => "readyz",
        }
    }
}

/// All checks of the server, in the order of the response.
#[derive(Clone)]
pub struct Health {
    checks: Arc<Vec<Arc<dyn Check>>>,
    slis: Arc<Slis>,
    /// The checks whose failure has been logged, until they pass again.
    failing: Arc<Mutex<HashSet<&'static str>>>,
}

/// The metrics of the checks, which only `/metrics/slis` returns.
struct Slis {
    registry: Registry,
    healthy: IntGaugeVec,
    outcomes: IntCounterVec,
}

impl Default for Slis {
    fn default() -> Self {
        let (registry, labels) = (Registry::new(), ["type", "name", "status"]);
        let healthy = Opts::new("kubernetes_healthcheck", "This metric records the result of a single healthcheck.");
        let outcomes =
            Opts::new("kubernetes_healthchecks_total", "This metric records the results of all healthcheck.");
        let slis = Self {
            healthy: IntGaugeVec::new(healthy, &labels[..2]).expect("names and labels are constants"),
            outcomes: IntCounterVec::new(outcomes, &labels).expect("names and labels are constants"),
            registry,
        };
        let added = slis.registry.register(Box::new(slis.healthy.clone()));
        added.and_then(|()| slis.registry.register(Box::new(slis.outcomes.clone()))).expect("the names differ");
        slis
    }
}

impl Slis {
    fn record(&self, root: Root, check: &str, passed: bool) {
        self.healthy.with_label_values(&[root.name(), check]).set(passed.into());
        let status = if passed { "success" } else { "error" };
        self.outcomes.with_label_values(&[root.name(), check, status]).inc();
    }
}

impl std::fmt::Debug for Health {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.checks.iter().map(|check| check.name())).finish()
    }
}

impl Health {
    /// The check `ping`, followed by these.
    pub fn new(checks: impl IntoIterator<Item = Arc<dyn Check>>) -> Self {
        let ping: Arc<dyn Check> = Arc::new(Ping);
        Self {
            checks: Arc::new(std::iter::once(ping).chain(checks).collect()),
            slis: Arc::default(),
            failing: Arc::default(),
        }
    }

    /// All paths of health endpoints, unsorted.
    pub fn paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        for root in Root::ALL {
            paths.push(format!("/{}", root.name()));
            let checks = self.checks.iter().filter(|check| check.counts_for(root));
            paths.extend(checks.map(|check| format!("/{}/{}", root.name(), check.name())));
        }
        paths
    }

    /// The response to `/metrics/slis`: the current result of every check, and the number of its successes and failures.
    pub async fn slis(&self) -> Response<Body> {
        for root in Root::ALL {
            for check in self.checks.iter().filter(|check| check.counts_for(root)) {
                self.slis.record(root, check.name(), within_time(check).await.is_ok());
            }
        }
        let mut text = String::new();
        if let Err(error) = TextEncoder::new().encode_utf8(&self.slis.registry.gather(), &mut text) {
            tracing::error!(%error, "failed to encode the metrics of health checks");
        }
        let media_type = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
        respond::with_type(StatusCode::OK, media_type, text.into())
    }

    /// The response to a path of [`Self::paths`], or `None` for other paths. A trailing slash makes it another path, as in
    /// kube-apiserver.
    pub async fn reply(&self, path: &str, query: &Query) -> Option<Response<Body>> {
        let mut segments = path.strip_prefix('/')?.splitn(2, '/');
        let root = match segments.next()? {
            "healthz" => Root::Healthz,
            "livez" => Root::Livez,
            "readyz" => Root::Readyz,
            _ => return None,
        };
        match segments.next() {
            None => Some(self.all(root, query).await),
            Some(name) => {
                let check = self.checks.iter().find(|check| check.name() == name && check.counts_for(root))?;
                Some(match within_time(check).await {
                    Ok(()) => respond::with_type(StatusCode::OK, respond::TEXT, "ok".into()),
                    Err(error) => {
                        let text = format!("internal server error: {error}\n");
                        respond::text(StatusCode::INTERNAL_SERVER_ERROR, text)
                    }
                })
            }
        }
    }

    /// True if every check of the endpoint passes.
    pub async fn passes(&self, root: Root) -> bool {
        for check in self.checks.iter().filter(|check| check.counts_for(root)) {
            if within_time(check).await.is_err() {
                return false;
            }
        }
        true
    }

    /// Logs only changes of the result, because clients without credentials can run checks.
    async fn run_and_log(&self, check: &Arc<dyn Check>) -> Result<(), String> {
        let (name, outcome) = (check.name(), within_time(check).await);
        if self.note_result(name, outcome.is_ok()) {
            match &outcome {
                Ok(()) => tracing::info!(check = name, "health check passes again"),
                Err(error) => tracing::info!(check = name, error = error.as_str(), "health check failed"),
            }
        }
        outcome
    }

    /// Returns true if the result differs from the last one.
    fn note_result(&self, name: &'static str, passed: bool) -> bool {
        let mut failing = self.failing.lock();
        if passed { failing.remove(name) } else { failing.insert(name) }
    }

    async fn all(&self, root: Root, query: &Query) -> Response<Body> {
        let mut excluded = excluded(query);
        let mut text = String::new();
        let mut failed = false;
        for check in self.checks.iter().filter(|check| check.counts_for(root)) {
            let name = check.name();
            let line = if let Some(at) = excluded.iter().position(|other| *other == name) {
                excluded.remove(at);
                writeln!(text, "[+]{name} excluded: ok")
            } else {
                let passed = self.run_and_log(check).await.is_ok();
                self.slis.record(root, name, passed);
                failed |= !passed;
                if passed {
                    writeln!(text, "[+]{name} ok")
                } else {
                    writeln!(text, "[-]{name} failed: reason withheld")
                }
            };
            line.expect("a string takes everything");
        }
        if !excluded.is_empty() {
            let names: Vec<String> = excluded.iter().map(|name| api_machinery::gotext::quote(name)).collect();
            text.push_str("warn: some health checks cannot be excluded: no matches for ");
            text.push_str(&names.join(","));
            text.push('\n');
        }
        if failed {
            return respond::text(StatusCode::INTERNAL_SERVER_ERROR, format!("{text}{} check failed\n", root.name()));
        }
        if query.get("verbose").is_none() {
            return plain("ok".to_owned());
        }
        plain(format!("{text}{} check passed\n", root.name()))
    }
}

async fn within_time(check: &Arc<dyn Check>) -> Result<(), String> {
    let limit = Duration::from_secs(CHECK_SECONDS_MAX);
    tokio::time::timeout(limit, check.check()).await.unwrap_or_else(|_| Err("timed out".to_owned()))
}

fn plain(text: String) -> Response<Body> {
    respond::text(StatusCode::OK, text)
}

fn excluded(query: &Query) -> Vec<&str> {
    let mut names: Vec<&str> = query.all("exclude").collect();
    names.sort();
    names.dedup();
    names
}

/// Always passes: the process can respond.
struct Ping;

#[async_trait]
impl Check for Ping {
    fn name(&self) -> &'static str {
        "ping"
    }

    fn counts_for(&self, _root: Root) -> bool {
        true
    }

    async fn check(&self) -> Result<(), String> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;

    struct Fixed(&'static str, bool, Result<(), &'static str>);

    #[async_trait]
    impl Check for Fixed {
        fn name(&self) -> &'static str {
            self.0
        }

        fn counts_for(&self, root: Root) -> bool {
            self.1 || root == Root::Readyz
        }

        async fn check(&self) -> Result<(), String> {
            self.2.map_err(str::to_owned)
        }
    }

    async fn ask(health: &Health, path: &str, query: &str) -> (u16, String) {
        let response = health.reply(path, &Query::parse(query)).await.expect("a path of health");
        let code = response.status().as_u16();
        let bytes = response.into_body().collect().await.expect("in memory").to_bytes();
        (code, String::from_utf8(bytes.to_vec()).expect("text"))
    }

    // proves: AM-45
    #[tokio::test]
    async fn health_endpoints_respond_like_those_of_kube_apiserver() {
        let health = Health::new([
            Arc::new(Fixed("etcd", true, Ok(()))) as Arc<dyn Check>,
            Arc::new(Fixed("shutdown", false, Err("process is shutting down"))),
        ]);
        for (path, query, want) in [
            ("/livez", "", (200, "ok")),
            ("/livez", "verbose", (200, "[+]ping ok\n[+]etcd ok\nlivez check passed\n")),
            (
                "/readyz",
                "",
                (500, "[+]ping ok\n[+]etcd ok\n[-]shutdown failed: reason withheld\nreadyz check failed\n"),
            ),
            (
                "/readyz",
                "verbose&exclude=z&exclude=shutdown&exclude=x",
                (
                    200,
                    "[+]ping ok\n[+]etcd ok\n[+]shutdown excluded: ok\n\
                     warn: some health checks cannot be excluded: no matches for \"x\",\"z\"\nreadyz check passed\n",
                ),
            ),
            ("/healthz/etcd", "", (200, "ok")),
            ("/readyz/shutdown", "", (500, "internal server error: process is shutting down\n")),
        ] {
            let (code, text) = ask(&health, path, query).await;
            assert_eq!((code, text.as_str()), want, "{path}?{query}");
        }
        assert!(health.reply("/livez/shutdown", &Query::default()).await.is_none(), "livez does not run this check");
        for path in ["/livezz", "/livez/", "/livez/etcd/", "//livez"] {
            assert!(health.reply(path, &Query::default()).await.is_none(), "{path}");
        }
    }

    #[tokio::test]
    async fn a_failure_is_new_only_after_the_check_has_passed() {
        let health = Health::new([Arc::new(Fixed("etcd", true, Err("no leader"))) as Arc<dyn Check>]);
        assert_eq!(ask(&health, "/readyz", "").await.0, 500);
        assert_eq!(ask(&health, "/readyz", "exclude=etcd").await.0, 200);
        let changes = [false, true, true, false].map(|passed| health.note_result("etcd", passed));
        assert_eq!(changes, [false, true, false, true]);
    }

    #[tokio::test]
    async fn an_excluded_check_does_not_count_as_a_success() {
        let health = Health::new([Arc::new(Fixed("etcd", true, Err("no leader"))) as Arc<dyn Check>]);
        assert_eq!(ask(&health, "/readyz", "exclude=etcd").await.0, 200);
        let successes = |name| health.slis.outcomes.with_label_values(&["readyz", name, "success"]).get();
        assert_eq!(["ping", "etcd"].map(successes), [1, 0]);
    }

    #[tokio::test]
    async fn an_empty_exclusion_causes_a_warning() {
        let (_, text) = ask(&Health::new([]), "/livez", "verbose&exclude=").await;
        assert!(text.contains("no matches for \"\"\n"), "{text}");
    }
}
