//! Reports certificates that expire soon: by a metric, warnings in the log, and events of the node.

use super::clients;
use crate::pki::{FRONT_PROXY_CA, Facts};
use anyhow::Result;
use api::auth::UserInfo;
use api::server::Handle;
use api_client::Recorder;
use api_client::events::Level;
use daemon::Supervisor;
use k8s_openapi::api::core::v1::ObjectReference;
use prometheus::{GaugeVec, Opts};
use std::collections::HashMap;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::Instant;

/// Time after which a warning is repeated.
const REPEAT_INTERVAL: Duration = Duration::from_secs(6 * 60 * 60);
/// Different warnings that are remembered. Above this, all are forgotten and can be repeated earlier.
const WARNINGS_MAX: usize = 100;
/// Reason of the events, as in k3s.
const REASON: &str = "CertificateExpirationWarning";

pub(super) struct Expiry {
    recorder: Recorder,
    node: ObjectReference,
    /// Time of each warning.
    warned: HashMap<String, Instant>,
}

impl Expiry {
    /// Events are about the node with this name.
    pub(super) fn new(api: &Handle, node: &str, supervisor: &Supervisor) -> Self {
        let user = UserInfo::new("system:apiserver", [api::auth::user::MASTERS]);
        let node = ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Node".to_owned()),
            name: Some(node.to_owned()),
            uid: Some(node.to_owned()),
            ..ObjectReference::default()
        };
        let client = clients::client(api, user, "kube-apiserver");
        Self { recorder: Recorder::start(client, "raftsman", supervisor), node, warned: HashMap::new() }
    }

    /// Updates the metric, and warns about certificates that should have been replaced.
    pub(super) fn check(&mut self, certificates: &[(String, Facts)]) -> Result<()> {
        let ends = ends()?;
        ends.reset();
        for (name, facts) in certificates {
            ends.with_label_values(&[name.as_str(), facts.subject.as_str()]).set(facts.not_after as f64);
            if let Some(warning) = warning(name, facts)
                && self.warn(&warning)
            {
                self.recorder.event_about(self.node.clone(), Level::Warning, REASON, warning);
            }
        }
        Ok(())
    }

    /// Logs a warning unless it was logged recently. Returns true if it was logged.
    pub(super) fn warn(&mut self, warning: &str) -> bool {
        if self.warned.get(warning).is_some_and(|at| at.elapsed() < REPEAT_INTERVAL) {
            return false;
        }
        if self.warned.len() >= WARNINGS_MAX {
            self.warned.clear();
        }
        self.warned.insert(warning.to_owned(), Instant::now());
        tracing::warn!("{warning}");
        true
    }
}

fn warning(name: &str, facts: &Facts) -> Option<String> {
    if !facts.needs_attention() {
        return None;
    }
    let end = jiff::Timestamp::from_second(facts.not_after).map(|end| end.to_string()).unwrap_or_default();
    let action = match facts.usage {
        Some(_) => format!("run `raftsman certificate renew {name}`"),
        None if name == FRONT_PROXY_CA => "delete it, and the server creates a new one".to_owned(),
        None => "run `raftsman certificate rotate-ca`".to_owned(),
    };
    Some(format!("the certificate {name}.crt expires at {end}: {action}"))
}

/// The end of each certificate, in seconds since the epoch.
fn ends() -> Result<&'static GaugeVec> {
    static ENDS: OnceLock<GaugeVec> = OnceLock::new();
    if let Some(ends) = ENDS.get() {
        return Ok(ends);
    }
    let options = Opts::new(
        "raftsman_certificate_expiration_timestamp_seconds",
        "Time at which a certificate of the data directory expires, in seconds since the epoch",
    );
    let ends = GaugeVec::new(options, &["certificate", "subject"])?;
    // Fails if another thread was faster, whose metric is used then.
    let _ = daemon::metrics::registry().register(Box::new(ends.clone()));
    Ok(ENDS.get_or_init(|| ends))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::Pki;

    #[test]
    fn the_warning_for_the_front_proxy_ca_names_the_step_that_replaces_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let pki = Pki::create(folder.path()).expect("keys");
        let old = pki.front_proxy().expect("an identity");
        let mut facts = Facts::of(&pki.pair("front-proxy-ca").expect("a CA").certificate).expect("readable");
        facts.not_after = 0;
        let message = warning("front-proxy-ca", &facts).expect("a warning");
        assert!(message.contains("delete it"), "{message}");

        std::fs::remove_file(pki.certificate_file("front-proxy-ca")).expect("removed");
        pki.renew_due().expect("renewed");
        let new = pki.front_proxy().expect("an identity");
        assert!(new.ca_pem != old.ca_pem && new.cert_pem != old.cert_pem && new.key_pem != old.key_pem);
    }

    // proves: DI-15
    #[test]
    fn certificates_that_were_not_replaced_in_time_cause_warnings() {
        let folder = tempfile::tempdir().expect("a folder");
        let pki = Pki::create(folder.path()).expect("keys");
        pki.renew(&["admin".to_owned()], Some(Duration::ZERO)).expect("renewed");
        let certificates = pki.certificates().expect("readable");
        let warnings: Vec<String> = certificates.iter().filter_map(|(name, facts)| warning(name, facts)).collect();
        assert_eq!(warnings.len(), 1);
        let (start, end) = warnings[0].split_once(" expires at ").expect("a time");
        assert_eq!(start, "the certificate admin.crt");
        assert!(end.ends_with("Z: run `raftsman certificate renew admin`"), "{end}");
    }
}
