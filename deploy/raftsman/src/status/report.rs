//! The state of a server and its cluster, as the server sends it to `raftsman status`.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A server's state.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Report {
    /// Version of the program.
    pub(crate) version: String,
    /// Name of the server in the cluster.
    pub(crate) name: String,
    /// URL of the API.
    pub(crate) url: Option<String>,
    pub(crate) ready: bool,
    /// Lines of `/readyz?verbose`.
    pub(crate) checks: Vec<String>,
    /// All servers of the cluster.
    pub(crate) members: Vec<Member>,
    /// True if the state is in an etcd cluster, whose members are not reported.
    #[serde(default)]
    pub(crate) uses_etcd: bool,
    /// `None` if the API server did not respond.
    pub(crate) objects: Option<Objects>,
}

/// A server of the cluster, as seen by the one that reports.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Member {
    pub(crate) name: String,
    /// Id in the store, in hexadecimal.
    pub(crate) id: String,
    pub(crate) is_leader: bool,
    /// True if it has no vote yet. Absent in the report of an earlier version.
    #[serde(default)]
    pub(crate) is_learner: bool,
    /// Entries of the log that the member lacks; `None` if it did not respond.
    pub(crate) lag_entries: Option<u64>,
}

/// Numbers of nodes and pods.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Objects {
    pub(crate) nodes: usize,
    pub(crate) nodes_ready: usize,
    pub(crate) pods: usize,
    pub(crate) pods_running: usize,
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ready = if self.ready { "ready" } else { "not ready" };
        writeln!(out, "server {} ({}) is {ready}", self.name, self.version)?;
        if let Some(url) = &self.url {
            writeln!(out, "API at {url}")?;
        }
        if let Some(objects) = &self.objects {
            writeln!(out, "nodes {}/{} ready", objects.nodes_ready, objects.nodes)?;
            writeln!(out, "pods {}/{} running", objects.pods_running, objects.pods)?;
        }
        if self.uses_etcd {
            writeln!(out, "state in etcd")?;
        } else {
            self.write_members(out)?;
        }
        self.checks.iter().filter(|check| check.starts_with("[-]")).try_for_each(|check| writeln!(out, "{check}"))
    }
}

impl Report {
    fn write_members(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.members.iter().any(|member| member.is_leader) {
            writeln!(out, "no leader: all members must run when the cluster is new, later a majority")?;
        }
        let width = self.members.iter().map(|member| member.name.len()).max().unwrap_or(0).max("MEMBER".len());
        writeln!(out, "\n{:width$}  ROLE      LAG", "MEMBER")?;
        for member in &self.members {
            let role = match member {
                Member { is_leader: true, .. } => "leader",
                Member { is_learner: true, .. } => "learner",
                _ => "follower",
            };
            let lag = match member.lag_entries {
                Some(entries) => format!("{entries} entries"),
                None => "no response".to_owned(),
            };
            writeln!(out, "{:width$}  {role:8}  {lag}", member.name)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, is_leader: bool, lag_entries: Option<u64>) -> Member {
        Member { name: name.to_owned(), id: "1".to_owned(), is_leader, is_learner: false, lag_entries }
    }

    #[test]
    fn members_are_shown_with_leader_and_lag() {
        let report = Report {
            uses_etcd: false,
            version: "1.2.3".to_owned(),
            name: "a".to_owned(),
            url: Some("https://10.0.0.1:6443".to_owned()),
            ready: true,
            checks: vec!["[+]ping ok".to_owned()],
            members: vec![member("a", false, Some(3)), member("berlin-2", true, Some(0)), member("c", false, None)],
            objects: Some(Objects { nodes: 3, nodes_ready: 2, pods: 9, pods_running: 8 }),
        };
        let text = "server a (1.2.3) is ready
API at https://10.0.0.1:6443
nodes 2/3 ready
pods 8/9 running

MEMBER    ROLE      LAG
a         follower  3 entries
berlin-2  leader    0 entries
c         follower  no response
";
        assert_eq!(report.to_string(), text);
    }

    #[test]
    fn a_learner_is_not_shown_as_a_follower() {
        let members = vec![Member { is_learner: true, ..member("a", false, Some(0)) }];
        let text = Report { members, ..Report::default() }.to_string();
        assert!(text.contains("a       learner   0 entries"), "{text}");
    }

    #[test]
    fn without_a_leader_the_failed_checks_are_shown() {
        let checks = vec!["[+]ping ok".to_owned(), "[-]etcd failed".to_owned()];
        let text = Report { checks, members: vec![member("a", false, Some(0))], ..Report::default() }.to_string();
        assert!(text.contains("is not ready\nno leader: ") && text.ends_with("0 entries\n[-]etcd failed\n"), "{text}");
    }
}
