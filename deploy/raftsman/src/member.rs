//! `raftsman member`: lists and changes the servers of a cluster, through a server on this machine.

pub(crate) mod socket;

use crate::join::server::check_ttl;
use crate::pki::Pki;
use crate::server::authorities::Progress;
use crate::version::Output;
use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;
use store::backup::Quorum;

/// Flags of `raftsman member`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    common: Common,
}

/// Flags of all commands that change members.
#[derive(Args)]
pub(crate) struct Common {
    /// The data directory of a running server or store [default: /var/lib/raftsman or that of deploy/up]
    #[arg(long, global = true)]
    data_dir: Option<PathBuf>,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t)]
    output: Output,
}

#[derive(Subcommand)]
enum Command {
    /// Show all members
    List,
    /// Create a token with which a new server joins; or add a member to a store that runs alone
    Add {
        /// Time for which the token is valid, at most 24h
        #[arg(long, default_value = "1h")]
        ttl: String,
        /// For a store alone: name of the new member
        name: Option<String>,
        /// For a store alone: URLs of the new member for the others, comma-separated
        #[arg(long, requires = "name")]
        peer_urls: Option<String>,
    },
    /// Give a learner a vote. Servers that join get it by themselves
    Promote {
        /// Name or id of the member
        member: String,
    },
    /// Remove a member for ever. Its server stops
    Remove {
        /// Name or id of the member
        member: String,
    },
    /// Remove a member that is lost, and create a token with which its replacement joins
    Replace {
        /// Name or id of the member
        member: String,
        /// Time for which the token is valid, at most 24h
        #[arg(long, default_value = "1h")]
        ttl: String,
    },
    /// Emergency: make this stopped server the only member, if a majority is lost. Choose the survivor with the newest data
    Reset {
        /// Do not check the others. If they have a quorum, they continue as a second cluster. Writes that only they have are lost
        #[arg(long)]
        force: bool,
    },
}

/// A request to the server. The response is one [`Reply`] or an error.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Request {
    List,
    Invite { ttl_seconds: u64 },
    Add { name: String, peer_urls: Vec<String> },
    Promote { member: String },
    Remove { member: String, only_if_lost: bool },
    Lead { member: String },
    Authorities(Change),
}

/// A change of the certificate authorities.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) enum Change {
    None,
    Begin { lifetime_seconds: u64 },
    Finish,
}

/// Response to every request.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Reply {
    /// All members after the change.
    members: Vec<Member>,
    /// The version whose formats all members use.
    #[serde(default)]
    cluster_version: u8,
    /// How a new server joins, if that was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    join: Option<Invitation>,
    /// The progress of an exchange of the certificate authorities, if that was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) authorities: Option<Progress>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct Member {
    name: String,
    /// In hexadecimal.
    id: String,
    role: Role,
    peer_urls: Vec<String>,
    /// Entries of the log that the member lacks; `None` if it did not respond.
    lag_entries: Option<u64>,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
enum Role {
    Leader,
    Follower,
    Learner,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct Invitation {
    url: String,
    token: String,
    valid_seconds: u64,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let request = match &arguments.command {
        Command::List => Request::List,
        Command::Add { name: Some(name), peer_urls, .. } => {
            let peer_urls = peer_urls.as_deref().context("--peer-urls: URLs of the new member for the others")?;
            Request::Add { name: name.clone(), peer_urls: crate::config::list(peer_urls) }
        }
        Command::Add { ttl, .. } => invite(ttl)?,
        Command::Promote { member } => Request::Promote { member: member.clone() },
        Command::Remove { member } => Request::Remove { member: member.clone(), only_if_lost: false },
        Command::Replace { member, ttl } => return arguments.common.replace(member, ttl),
        Command::Reset { force } => return arguments.common.reset(*force),
    };
    arguments.common.send(&request)
}

fn invite(ttl: &str) -> Result<Request> {
    match crate::config::parse_duration("--ttl", ttl)? {
        Duration::ZERO => bail!("--ttl: a token must be valid for some time"),
        ttl => check_ttl(ttl).map(|()| Request::Invite { ttl_seconds: ttl.as_secs() }),
    }
}

impl Common {
    /// Sends a request to the server, and prints the response.
    pub(crate) fn send(&self, request: &Request) -> Result<()> {
        self.request(request)?.print(self.output)
    }

    fn request(&self, request: &Request) -> Result<Reply> {
        socket::request(&crate::data_dir::resolve(self.data_dir.as_deref())?, request)
    }

    /// Removes a lost member, and prints how its successor joins.
    fn replace(&self, member: &str, ttl: &str) -> Result<()> {
        let invitation = invite(ttl)?;
        self.request(&Request::Remove { member: member.to_owned(), only_if_lost: true })?;
        let failed = || format!("{member} was removed, but no token was created; continue with `raftsman member add`");
        self.request(&invitation).with_context(failed)?.print(self.output)
    }

    /// Works on the files of a stopped server or store.
    fn reset(&self, force: bool) -> Result<()> {
        let data_dir = crate::data_dir::resolve(self.data_dir.as_deref())?;
        let store_dir = crate::data_dir::prepare_stopped_store(&data_dir)?;
        let runtime = crate::runtimes::one()?;
        if !force {
            runtime.block_on(check_quorum_is_lost(&data_dir, &store_dir))?;
        }
        let survivor = runtime.block_on(store::backup::keep_one_member(&store_dir))?;
        if let Some(warning) = survivor.warning() {
            eprintln!("warning: {warning}");
        }
        match self.output {
            Output::Json => println!(
                "{:#}",
                serde_json::json!({
                    "member": survivor.name,
                    "clusterId": format!("{:x}", survivor.restored.identity.cluster_id),
                    "revision": survivor.restored.revision,
                    "keys": survivor.restored.keys,
                    "oldData": survivor.old_data,
                })
            ),
            Output::Text => {
                println!(
                    "{:?} is the only member of a new cluster with {} keys",
                    survivor.name, survivor.restored.keys
                );
                println!("the old data is in {}", survivor.old_data.display());
                println!(
                    "the other servers are shut out: stop them, clear their data directories, and join them again"
                );
                println!(
                    "to clear one, move everything out of it except node/ (it has the files of local volumes), images/ and backups/"
                );
            }
        }
        Ok(())
    }
}

/// Fails if the other members would continue as a second cluster after a reset, or if one of them has newer data.
async fn check_quorum_is_lost(data_dir: &Path, store_dir: &Path) -> Result<()> {
    // A store alone has no such folder: its certificates are named by flags.
    let pki = Pki::open(&data_dir.join("pki")).ok();
    let is_complete =
        |tls: &store::Tls| tls.cert_file.is_file() && tls.key_file.is_file() && tls.trusted_ca_file.is_file();
    let tls = |name: &str| pki.as_ref().map(|pki| pki.peer_tls(name)).filter(is_complete);
    match store::backup::find_quorum(store_dir, tls).await? {
        Quorum::NotReached => Ok(()),
        Quorum::Reached(names) => bail!(
            "the other members still have a quorum ({} responded), so a reset would give two clusters. Start this server again, or \
             run `raftsman member replace` on another one. To split the cluster on purpose, add --force",
            names.join(", ")
        ),
        Quorum::OtherCluster(name) => bail!(
            "{name:?} already runs another cluster, as after a reset or restore, so a reset would give two clusters. Join that one with \
             `raftsman member add` there. To split the cluster on purpose, add --force"
        ),
        Quorum::Untrusted(name) => bail!(
            "{name:?} runs, but one of the two certificates is rejected, so a reset could give two clusters. This server may have been \
             removed before a rotation of the CAs: check `raftsman member list` there, and `raftsman certificate check` on both. To \
             reset anyway, add --force"
        ),
        Quorum::NewerMember(name) => bail!(
            "{name:?} has newer data than this member. Start this server again. If the cluster still has no quorum then, stop \
             {name:?} and run `raftsman member reset` there. To give up its newer writes, add --force"
        ),
        Quorum::Unknown => bail!(
            "cannot check that the other members have lost their quorum: {} has no usable certificate to call them. Make sure that \
             they are stopped, and add --force",
            data_dir.display()
        ),
    }
}

impl Reply {
    fn print(&self, output: Output) -> Result<()> {
        match (output, &self.join) {
            (Output::Json, _) => println!("{}", serde_json::to_string_pretty(self)?),
            (Output::Text, Some(join)) => {
                println!("run this as root on the new machine within {} min:\n", join.valid_seconds / 60);
                println!("  RAFTSMAN_TOKEN={} raftsman server --join {}", join.token, join.url);
                if let Some(advice) = advice_for(&join.url) {
                    println!("\nother machines cannot reach this address: {advice}");
                }
            }
            (Output::Text, None) => {
                print!("{}", table(&self.members));
                println!("cluster version {}", self.cluster_version);
            }
        }
        Ok(())
    }
}

/// Advice if other machines cannot use a join URL. The command still succeeds: `member replace` has removed the old server by now.
fn advice_for(url: &str) -> Option<&'static str> {
    if url.contains("//127.") || url.contains("//[::1]") {
        Some("start this server with --bind-address")
    } else if url.contains("//0.0.0.0:") || url.contains("//[::]:") {
        Some("replace it with a name or address in this server's certificate, or use --advertise-address")
    } else {
        None
    }
}

fn table(members: &[Member]) -> String {
    let name = |member: &Member| match member.name.is_empty() {
        true => "(not started)".to_owned(),
        false => member.name.clone(),
    };
    let width = members.iter().map(|member| name(member).len()).max().unwrap_or(0).max("MEMBER".len());
    let mut out = format!("{:width$}  {:16}  {:8}  {:12}  URLS\n", "MEMBER", "ID", "ROLE", "LAG");
    for member in members {
        let role = match member.role {
            Role::Leader => "leader",
            Role::Follower => "follower",
            Role::Learner => "learner",
        };
        let lag = member.lag_entries.map_or_else(|| "no response".to_owned(), |entries| format!("{entries} entries"));
        let urls = member.peer_urls.join(",");
        out += &format!("{:width$}  {:16}  {role:8}  {lag:12}  {urls}\n", name(member), member.id);
    }
    out
}

/// The members as the store describes them.
fn members(overview: Vec<store::MemberOverview>) -> Vec<Member> {
    let member = |member: store::MemberOverview| Member {
        name: member.name,
        id: format!("{:x}", member.id),
        role: match (member.is_leader, member.is_learner) {
            (true, _) => Role::Leader,
            (false, true) => Role::Learner,
            (false, false) => Role::Follower,
        },
        peer_urls: member.peer_urls,
        lag_entries: member.lag_entries,
    };
    overview.into_iter().map(member).collect()
}

/// The usual place of the socket.
const SOCKET: &str = "members.sock";

/// An error that names the command for a stopped server.
fn not_running(data_dir: &Path) -> anyhow::Error {
    anyhow::anyhow!("no server is running in {}; give --data-dir if it is elsewhere", data_dir.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_shown_with_their_roles() {
        let member = |id, name: &str, is_leader, is_learner, lag_entries| store::MemberOverview {
            id,
            name: name.to_owned(),
            peer_urls: vec![format!("https://10.0.0.{id}:2380")],
            is_learner,
            is_leader,
            lag_entries,
        };
        let overview = vec![member(1, "a", true, false, Some(0)), member(2, "", false, true, None)];
        let expected = "\
MEMBER         ID                ROLE      LAG           URLS
a              1                 leader    0 entries     https://10.0.0.1:2380
(not started)  2                 learner   no response   https://10.0.0.2:2380
";
        assert_eq!(table(&members(overview)), expected);
    }

    #[test]
    fn a_join_url_that_other_machines_cannot_use_gets_advice() {
        for (host, has_advice) in [("0.0.0.0", true), ("[::]", true), ("127.0.0.1", true), ("10.0.0.0", false)] {
            assert_eq!(advice_for(&format!("https://{host}:2390")).is_some(), has_advice, "{host}");
        }
    }

    async fn promote(data_dir: &Path, member: &str) -> Result<(), String> {
        let common = Common { data_dir: Some(data_dir.to_owned()), output: Output::Json };
        let arguments = Arguments { command: Command::Promote { member: member.to_owned() }, common };
        tokio::task::spawn_blocking(move || run(&arguments)).await.unwrap().map_err(|error| error.to_string())
    }

    async fn reset(data_dir: PathBuf, force: bool) -> Result<(), String> {
        let common = Common { data_dir: Some(data_dir), output: Output::Json };
        let arguments = Arguments { command: Command::Reset { force }, common };
        tokio::task::spawn_blocking(move || run(&arguments)).await.unwrap().map_err(|error| error.to_string())
    }

    /// Starts the members `a`, `b` and `c`, and returns them with their settings.
    async fn start_three(folder: &Path) -> (Vec<store::Member>, Vec<store::Config>) {
        // No other test takes ports of this address.
        let listeners = ["a", "b", "c"].map(|name| (name, std::net::TcpListener::bind("127.0.0.78:0").unwrap()));
        let peers = listeners.map(|(name, free)| (name.to_owned(), format!("http://{}", free.local_addr().unwrap())));
        let (mut members, mut configs) = (Vec::new(), Vec::new());
        for (name, url) in &peers {
            let config = store::Config {
                name: name.clone(),
                listen_peer_urls: vec![url.clone()],
                initial_cluster: peers.to_vec(),
                segment_bytes: 1 << 20,
                ..store::Config::single(folder.join(name))
            };
            members.push(store::start(config.clone(), &daemon::Supervisor::new()).await.unwrap());
            configs.push(config);
        }
        let formed = async {
            let mut polls = tokio::time::interval(Duration::from_millis(20));
            while members.iter().any(|member| member.status().applied_index == 0) {
                polls.tick().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), formed).await.expect("the members form a cluster");
        (members, configs)
    }

    #[tokio::test]
    async fn a_reset_needs_force_while_the_others_have_a_quorum() {
        let folder = tempfile::tempdir().unwrap();
        let (members, _) = start_three(folder.path()).await;
        members[0].shut_down().await;
        let error = reset(folder.path().join("a"), false).await.unwrap_err();
        assert!(error.contains("still have a quorum") && error.contains("--force"), "{error}");
        reset(folder.path().join("a"), true).await.unwrap();
        members[1].shut_down().await;
        members[2].shut_down().await;
    }

    #[tokio::test]
    async fn a_reset_needs_force_if_a_running_member_is_newer_or_was_reset() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        let (members, configs) = start_three(folder.path()).await;
        let start =
            async |index: usize| store::start(configs[index].clone(), &daemon::Supervisor::new()).await.unwrap();
        members[0].shut_down().await;
        let put = || store_types::etcdserverpb::PutRequest { key: "key".into(), ..Default::default() };
        let written = async { while members[1].client().put(put()).await.is_err() {} };
        tokio::time::timeout(Duration::from_secs(60), written).await.expect("two members have a quorum");
        members[2].shut_down().await;
        let error = reset(path("a"), false).await.unwrap_err();
        assert!(error.starts_with("\"b\" has newer data"), "{error}");

        members[1].shut_down().await;
        let older = start(0).await;
        assert_eq!(reset(path("b"), false).await, Ok(()), "one of three members is no quorum");
        older.shut_down().await;

        let survivor = start(1).await;
        let error = reset(path("c"), false).await.unwrap_err();
        assert!(error.starts_with("\"b\" already runs another cluster"), "{error}");
        survivor.shut_down().await;
    }

    #[tokio::test]
    async fn members_that_have_lost_their_data_do_not_prevent_a_reset() {
        let folder = tempfile::tempdir().unwrap();
        let (members, configs) = start_three(folder.path()).await;
        for member in members {
            member.shut_down().await;
        }
        let mut wiped = Vec::new();
        for config in &configs[1..] {
            std::fs::remove_dir_all(&config.data_dir).unwrap();
            wiped.push(store::start(config.clone(), &daemon::Supervisor::new()).await.unwrap());
        }
        assert_eq!(reset(folder.path().join("a"), false).await, Ok(()));
        // A report in the greeting would make them agree to a new bootstrap at once.
        for config in &configs[1..] {
            let identity = std::fs::read(config.data_dir.join("identity.json")).unwrap();
            assert!(serde_json::from_slice::<serde_json::Value>(&identity).unwrap()["bootstrap"].is_null());
        }
        for member in wiped {
            member.shut_down().await;
        }
    }

    #[tokio::test]
    async fn a_failed_replacement_reports_whether_the_member_was_removed() {
        let (folder, supervisor) = (tempfile::tempdir().unwrap(), daemon::Supervisor::new());
        let (members, _) = start_three(folder.path()).await;
        let own = &members[0];
        // A store without a server creates no tokens.
        socket::serve(folder.path(), own.members(), own.overview(), None, &supervisor);
        let added = async {
            let mut polls = tokio::time::interval(Duration::from_millis(200));
            loop {
                polls.tick().await;
                if let Ok(id) = own.members().add("d", vec!["http://127.0.0.78:1".to_owned()], false).await {
                    return id;
                }
            }
        };
        let id = tokio::time::timeout(Duration::from_secs(60), added).await.expect("a new member");
        for (ttl, expected) in [("48h", "at most 24 h"), ("1h", "was removed")] {
            let common = Common { data_dir: Some(folder.path().to_owned()), output: Output::Json };
            let command = Command::Replace { member: format!("{id:x}"), ttl: ttl.to_owned() };
            let error = tokio::task::spawn_blocking(move || run(&Arguments { command, common })).await.unwrap();
            assert!(error.as_ref().is_err_and(|error| error.to_string().contains(expected)), "{error:?}");
        }
        futures::future::join_all(members.iter().map(store::Member::shut_down)).await;
    }

    // proves: DI-14
    #[tokio::test]
    async fn a_learner_is_promoted_by_command_once_it_is_in_sync() {
        const NOT_IN_SYNC: &str = "can only promote a learner member which is in sync with leader";
        let folder = tempfile::tempdir().unwrap();
        // No other test takes ports of this address.
        let listeners = ["a", "b"].map(|name| (name, std::net::TcpListener::bind("127.0.0.77:0").unwrap()));
        let peers = listeners.map(|(name, free)| (name.to_owned(), format!("http://{}", free.local_addr().unwrap())));
        let config = |index: usize| store::Config {
            name: peers[index].0.clone(),
            listen_peer_urls: vec![peers[index].1.clone()],
            initial_cluster: peers[..=index].to_vec(),
            joins_existing_cluster: index > 0,
            segment_bytes: 1 << 20,
            ..store::Config::single(folder.path().join(&peers[index].0))
        };
        let supervisors = [daemon::Supervisor::new(), daemon::Supervisor::new()];
        let leader = store::start(config(0), &supervisors[0]).await.unwrap();
        socket::serve(folder.path(), leader.members(), leader.overview(), None, &supervisors[0]);
        let id = leader.members().add("b", vec![peers[1].1.clone()], false).await.unwrap();
        for (member, expected) in [("c".to_owned(), "there is no member"), (format!("{id:x}"), NOT_IN_SYNC)] {
            let error = promote(folder.path(), &member).await.unwrap_err();
            assert!(error.contains(expected), "{error}");
        }

        let learner = store::start(config(1), &supervisors[1]).await.unwrap();
        let promoted = async {
            let mut polls = tokio::time::interval(Duration::from_millis(20));
            while let Err(error) = promote(folder.path(), "b").await {
                assert!(error.contains(NOT_IN_SYNC), "{error}");
                polls.tick().await;
            }
            while !leader.overview().members().await.iter().any(|member| member.id == id && !member.is_learner) {
                polls.tick().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), promoted).await.expect("the learner gets a vote");
        leader.shut_down().await;
        learner.shut_down().await;
    }
}
