//! Runs members, servers and agents on a full disk. The disk is a tmpfs, so the tests need root.

use anyhow::{Context, Result, ensure};
use e2e::{Members, Process, binary};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use store_client::{RemoteStore, Store};
use store_types::etcdserverpb as pb;
use tempfile::TempDir;

/// Enough for the log, the reserve of 256 MiB, and the 640 MiB that must be free to end a pause.
const DISK_BYTES: u64 = 1280 << 20;
const DISK_INODES: usize = 4096;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const TEST_TIMEOUT: Duration = Duration::from_secs(180);
/// At this rate the puts do not fill a write buffer of RocksDB. See "A full disk" in `store/ARCHITECTURE.md`.
const PUT_INTERVAL: Duration = Duration::from_millis(5);
const PUTS_DURING_PAUSE: usize = 300;

#[tokio::test]
async fn a_leader_with_a_full_disk_blocks_no_writes_and_catches_up() -> Result<()> {
    let disk = Disk::mount()?;
    let members = Members::start_with_disk(3, disk.0.path()).await?;
    let full = members.client_of(0)?;
    let mut load = Load::new(members)?;
    while load.acknowledged.is_empty() || load.members.leader().await? != 0 {
        // This fails until the member has responded to the leader.
        let mut command = Command::new(binary::raftsman()?);
        command.args(["leader", "move", "m0", "--data-dir"]).arg(load.members.data_dir(1));
        let output = command.output()?;
        load.put().await.with_context(|| format!("failed to move the leadership: {output:?}"))?;
    }

    let filler = disk.0.path().join("filler");
    let path = filler.clone();
    let filling = tokio::task::spawn_blocking(move || fill(&path));
    while !filling.is_finished() {
        load.put().await?;
    }
    filling.await??;
    while !is_paused(&full).await? {
        // Also takes the space that the member releases.
        fill(&filler)?;
        load.put().await.context("the member did not pause")?;
    }
    let wanted = load.acknowledged.len() + PUTS_DURING_PAUSE;
    while load.acknowledged.len() < wanted {
        fill(&filler)?;
        load.put().await.context("the others accept no writes")?;
    }

    fs::remove_file(&filler)?;
    while full.put(pb::PutRequest { key: "probe".into(), ..Default::default() }).await.is_err() {
        load.put().await.context("the member did not resume")?;
    }
    load.members.until_caught_up(0).await?;
    for index in 0..3 {
        load.check(index).await?;
    }
    load.members.check()
}

#[tokio::test]
async fn servers_and_agents_release_the_disk_reserve_before_their_first_write() -> Result<()> {
    let server = format!("server --no-node --secure-port {}", e2e::server::free_port()?);
    let on_etcd = format!("{server} --etcd-servers http://127.0.0.1:1");
    for arguments in [server.as_str(), on_etcd.as_str(), "agent --server https://127.0.0.1:1"] {
        let (disk, logs) = (Disk::mount()?, tempfile::tempdir()?);
        let data = disk.0.path().join("data");
        let reserve = data.join("node/reserve");
        fs::create_dir_all(&reserve)?;
        if arguments.starts_with("agent") {
            // The run that created the reserve has also left this folder.
            fs::create_dir(data.join("agent"))?;
        }
        let full = (0..DISK_INODES).find_map(|number| File::create(reserve.join(number.to_string())).err());
        ensure!(full.is_some_and(|error| error.kind() == io::ErrorKind::StorageFull), "the disk has free inodes");

        let mut command = Command::new(binary::raftsman()?);
        command.args(arguments.split(' ')).arg("--data-dir").arg(&data);
        let mut process = Process::start(command, &logs.path().join("log"))?;
        let (deadline, mut running) = (Instant::now() + TEST_TIMEOUT, process.check());
        // After this write the process may end, because it has no cluster.
        while !data.join("settings.toml").exists() {
            running.with_context(|| arguments.to_owned())?;
            ensure!(Instant::now() < deadline, "{arguments}: timeout\n{}", process.log_tail());
            tokio::time::sleep(POLL_INTERVAL).await;
            running = process.check();
        }
        ensure!(!reserve.exists(), "{arguments}: the reserve is left");
    }
    Ok(())
}

/// A tmpfs; unmounted when dropped.
struct Disk(TempDir);

impl Disk {
    fn mount() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let size = format!("size={DISK_BYTES},nr_inodes={DISK_INODES}");
        let output = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(folder.path()).output()?;
        ensure!(output.status.success(), "failed to mount a tmpfs: {output:?}");
        Ok(Self(folder))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // umount prints its own errors.
        let _ = Command::new("umount").arg("--lazy").arg(self.0.path()).status();
    }
}

/// Appends to a file until its disk has no free block.
fn fill(path: &Path) -> io::Result<()> {
    let mut file = File::options().create(true).append(true).open(path)?;
    let zeroes = vec![0_u8; 1 << 20];
    loop {
        match file.write_all(&zeroes) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => return Ok(()),
            written => written?,
        }
    }
}

async fn is_paused(store: &RemoteStore) -> Result<bool> {
    let status = store.status(pb::StatusRequest::default()).await?;
    Ok(status.errors.iter().any(|error| error.starts_with("paused")))
}

/// Puts new keys at the two members that have space. The value of each key is the key itself.
struct Load {
    members: Members,
    clients: [RemoteStore; 2],
    deadline: Instant,
    sent: usize,
    /// Keys with their revisions.
    acknowledged: Vec<(String, i64)>,
}

impl Load {
    fn new(members: Members) -> Result<Self> {
        let clients = [members.client_of(1)?, members.client_of(2)?];
        Ok(Self { members, clients, deadline: Instant::now() + TEST_TIMEOUT, sent: 0, acknowledged: Vec::new() })
    }

    /// Attempts one put. Fails if a member has ended, or after the deadline.
    async fn put(&mut self) -> Result<()> {
        tokio::time::sleep(PUT_INTERVAL).await;
        self.sent += 1;
        let key = format!("k{}", self.sent);
        let request = pb::PutRequest { key: key.clone().into(), value: key.clone().into(), ..Default::default() };
        let outcome = self.clients[self.sent % 2].put(request).await;
        self.members.check()?;
        ensure!(Instant::now() < self.deadline, "timeout; the last put returned {outcome:?}");
        match outcome {
            Ok(response) => self.acknowledged.push((key, response.header.context("no header")?.revision)),
            Err(error) => ensure!(error.outcome_unknown() || error.retryable(), "a put was rejected: {error}"),
        }
        Ok(())
    }

    /// Checks that a member has all acknowledged puts.
    async fn check(&self, index: usize) -> Result<()> {
        let request = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let kvs = self.members.client_of(index)?.range(request).await?.kvs;
        let stored: BTreeMap<&[u8], (&[u8], i64)> =
            kvs.iter().map(|kv| (&kv.key[..], (&kv.value[..], kv.mod_revision))).collect();
        for (key, revision) in &self.acknowledged {
            ensure!(stored.get(key.as_bytes()) == Some(&(key.as_bytes(), *revision)), "member {index} has lost {key}");
        }
        Ok(())
    }
}
