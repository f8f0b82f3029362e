//! A network namespace whose packet filter separates members from each other.

use anyhow::{Context, Result, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::io::Write;
use std::os::fd::AsFd;
use std::process::{Command, Stdio};

/// Member `index` runs in the group `FIRST_GROUP + index`, so that packets it sends can be recognized.
pub(crate) const FIRST_GROUP: u32 = 47_100;

/// Drops packets between members. Clients reach every member all the time.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Cut {
    /// Nothing passes between the member and the others.
    Isolated(usize),
    /// The member receives what others send, and cannot send itself.
    Mute(usize),
    /// The member sends requests and receives those of others, but its responses are lost. A leader goes on to commit what it
    /// is sent, and the senders do not know it.
    NoReplies(usize),
    /// Requests of the member arrive, but it gets no responses. Others have the entries of such a leader, and it cannot commit.
    Unconfirmed(usize),
    /// Two members do not reach each other; the third reaches both.
    Between(usize, usize),
    /// No member reaches another one.
    Everywhere,
}

/// The namespace; removed when dropped.
pub(crate) struct Network {
    name: String,
}

impl Network {
    pub(crate) fn create() -> Result<Self> {
        let network = Self { name: format!("raftsman-faults-{}-{:08x}", std::process::id(), rand::random::<u32>()) };
        run(Command::new("ip").args(["netns", "add", &network.name]), "")?;
        run(Command::new("ip").args(["-n", &network.name, "link", "set", "lo", "up"]), "")?;
        Ok(network)
    }

    /// Runs a test whose threads and processes are all in the namespace.
    pub(crate) fn block_on<T>(&self, test: impl Future<Output = Result<T>>) -> Result<T> {
        enter(&self.name)?;
        let name = self.name.clone();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .on_thread_start(move || enter(&name).expect("root may enter a namespace that it made"))
            .build()?;
        runtime.block_on(test)
    }

    /// Packets that were dropped so far.
    pub(crate) fn dropped_packets(&self) -> Result<u64> {
        let output = Command::new("nft").args(["-j", "list", "counter", "inet", "faults", "dropped"]).output()?;
        ensure!(output.status.success(), "failed to read a counter: {}", String::from_utf8_lossy(&output.stderr));
        let listed: serde_json::Value = serde_json::from_slice(&output.stdout)?;
        listed["nftables"][1]["counter"]["packets"].as_u64().context("the counter has no number of packets")
    }

    /// Replaces all cuts. Called from a thread inside the namespace.
    pub(crate) fn apply(&self, ports: &[u16], cuts: impl Iterator<Item = Cut>) -> Result<()> {
        let group = |index: usize| FIRST_GROUP + index as u32;
        let all = ports.iter().map(u16::to_string).collect::<Vec<_>>().join(", ");
        let mut rules = String::new();
        let mut drop = |condition: String| rules.push_str(&format!("    {condition} counter name dropped drop\n"));
        for cut in cuts {
            match cut {
                Cut::Isolated(index) => {
                    drop(format!("tcp dport {}", ports[index]));
                    drop(format!("tcp sport {}", ports[index]));
                    drop(format!("meta skgid {} tcp dport {{ {all} }}", group(index)));
                }
                Cut::Mute(index) => {
                    drop(format!("tcp sport {}", ports[index]));
                    drop(format!("meta skgid {} tcp dport {{ {all} }}", group(index)));
                }
                Cut::NoReplies(index) => drop(format!("tcp sport {}", ports[index])),
                Cut::Unconfirmed(index) => {
                    let others = ports.iter().enumerate().filter(|(other, _)| *other != index);
                    others.for_each(|(_, port)| drop(format!("tcp sport {port}")));
                }
                Cut::Between(one, other) => {
                    drop(format!("meta skgid {} tcp dport {}", group(one), ports[other]));
                    drop(format!("meta skgid {} tcp dport {}", group(other), ports[one]));
                }
                Cut::Everywhere => {
                    drop(format!("tcp dport {{ {all} }}"));
                    drop(format!("tcp sport {{ {all} }}"));
                }
            }
        }
        // One transaction. The counter keeps its value.
        let script = format!(
            "table inet faults {{\n  counter dropped {{}}\n  chain output {{\n    type filter hook output priority 0; policy accept;\n  }}\n}}\n\
             flush chain inet faults output\n\
             table inet faults {{\n  chain output {{\n{rules}  }}\n}}\n"
        );
        run(Command::new("nft").args(["-f", "-"]), &script)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // If this fails, the namespace stays. A destructor cannot report it.
        let _ = Command::new("ip").args(["netns", "delete", &self.name]).status();
    }
}

/// Moves the calling thread, and the processes that it starts later, into a namespace.
fn enter(name: &str) -> Result<()> {
    let file = File::open(format!("/run/netns/{name}")).context("failed to open the namespace")?;
    move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network)).context("failed to enter the namespace")
}

fn run(command: &mut Command, input: &str) -> Result<()> {
    let mut child = command.stdin(Stdio::piped()).spawn().with_context(|| format!("failed to run {command:?}"))?;
    child.stdin.take().context("the standard input is piped")?.write_all(input.as_bytes())?;
    ensure!(child.wait()?.success(), "{command:?} failed with the input\n{input}");
    Ok(())
}
