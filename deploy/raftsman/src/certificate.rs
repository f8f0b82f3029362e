//! `raftsman certificate`: shows and renews the certificates of a data directory, and replaces the authorities of a running cluster.

use crate::member::socket::request;
use crate::member::{Change, Request};
use crate::pki::exchange::Phase;
use crate::pki::{AUTHORITY_LIFETIME, Facts, Pki, Use};
use crate::server::authorities::Progress;
use crate::version::Output;
use anyhow::{Result, bail, ensure};
use clap::{Args, Subcommand};
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Shorter lifetimes leave servers too little time to renew a certificate.
const LIFETIME_MIN: Duration = Duration::from_secs(60 * 60);
/// Time for which the command waits until all servers have followed. They go on without it.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Flags of `raftsman certificate`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// The server's data directory [default: /var/lib/raftsman or that of deploy/up]
    #[arg(long, global = true)]
    data_dir: Option<PathBuf>,
}

#[derive(Subcommand)]
enum Command {
    /// Show all certificates and keys; fails if one expires soon or a key is truncated
    Check {
        /// Output format
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
    },
    /// Renew certificates of this server now. A running server uses them within seconds
    Renew {
        /// Names as `check` shows them. Of the CAs, only store-ca can be renewed; it keeps its key [default: all but those of the CAs]
        names: Vec<String>,
        /// Time for which they are valid, such as 2160h, now and after each later renewal [default: as before]
        #[arg(long)]
        lifetime: Option<String>,
    },
    /// Replace the CAs of the API and the store. Clients with the old ones are served until you repeat this with --remove-old
    ///
    /// The front-proxy CA and the key of service-account tokens are not replaced. Until --remove-old, a holder of the old keys
    /// who reaches the store can read the new ones. After a leak, first read "Leaked keys of a server" in deploy/MACHINES.md.
    RotateCa {
        /// Time for which the new CAs are valid, such as 43800h [default: ten years]
        #[arg(long)]
        lifetime: Option<String>,
        /// Stop trusting the old CAs, after all clients have got the new ones
        #[arg(long, conflicts_with = "lifetime")]
        remove_old: bool,
        /// Rotate even if the present CA cannot sign its successor. All clients are locked out until they get the new CA
        #[arg(long, conflicts_with = "remove_old")]
        force: bool,
    },
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let data_dir = crate::data_dir::resolve(arguments.data_dir.as_deref())?;
    match &arguments.command {
        Command::Check { output } => check(&data_dir, *output),
        Command::Renew { names, lifetime: text } => {
            let lifetime = text.as_deref().map(lifetime).transpose()?;
            crate::data_dir::check_written_by_owner(&data_dir)?;
            let renewed = Pki::open(&data_dir.join("pki"))?.renew(names, lifetime)?;
            println!("renewed {}", renewed.join(", "));
            Ok(())
        }
        Command::RotateCa { remove_old: true, .. } => {
            follow(&data_dir, Change::Finish, |progress| progress.is_none())?;
            println!("the old CAs of the API and the store are not trusted any more");
            println!("save a backup now: earlier ones still trust the old CAs");
            println!("stop all servers that were removed but still run: they trust the old CAs, too");
            println!("the front-proxy CA is unchanged; deploy/MACHINES.md explains how to replace it");
            println!("if keys have leaked, this is not enough: see \"Leaked keys of a server\" in deploy/MACHINES.md");
            Ok(())
        }
        Command::RotateCa { lifetime: text, force, .. } => {
            let lifetime = text.as_deref().map(lifetime).transpose()?.unwrap_or(AUTHORITY_LIFETIME);
            println!("until --remove-old, a holder of the old keys who reaches the store can read the new ones");
            let earlier = request(&data_dir, &Request::Authorities(Change::None))?.authorities;
            if earlier.is_none() && !force {
                Pki::open(&data_dir.join("pki"))?.check_cross_signing()?;
            }
            if earlier.is_some_and(|progress| progress.phase < Phase::Remove) {
                println!(
                    "continuing an earlier rotation, with its CAs and their lifetime. Certificates from after its start stay valid;"
                );
                println!("to revoke one of them, finish this rotation with --remove-old and then rotate again");
            }
            let begin = Change::Begin { lifetime_seconds: lifetime.as_secs() };
            let is_done = |progress: Option<&Progress>| {
                progress.is_some_and(|progress| progress.phase > Phase::Trust && progress.waiting_for.is_empty())
            };
            follow(&data_dir, begin, is_done)?;
            println!("all servers use certificates of the new CAs, and still trust the old ones.");
            println!("Give the new {} to its users, and restart", crate::kubeconfig::path(&data_dir).display());
            println!("pods that read the CA only at their start. Kubelets need new files: see deploy/MACHINES.md.");
            println!("If the cluster has agents, keep all of them running for five minutes. Then run:\n");
            println!("  raftsman certificate rotate-ca --remove-old");
            Ok(())
        }
    }
}

fn lifetime(text: &str) -> Result<Duration> {
    let lifetime = crate::config::parse_duration("--lifetime", text)?;
    ensure!(lifetime >= LIFETIME_MIN, "--lifetime: at least {} min", LIFETIME_MIN.as_secs() / 60);
    Ok(lifetime)
}

/// Requests a change from the running server, and waits until all servers have followed.
fn follow(data_dir: &Path, change: Change, is_done: impl Fn(Option<&Progress>) -> bool) -> Result<()> {
    let deadline = Instant::now() + EXCHANGE_TIMEOUT;
    let mut progress = request(data_dir, &Request::Authorities(change))?.authorities;
    let mut shown = None;
    while !is_done(progress.as_ref()) {
        if progress != shown
            && let Some(Progress { phase, waiting_for }) = &progress
        {
            let step = match phase {
                Phase::Trust => "trust the new CAs",
                Phase::Sign => "use certificates of the new CAs",
                Phase::Remove => "forget the old CAs",
            };
            println!("waiting for servers to {step}: {}", waiting_for.join(", "));
        }
        if Instant::now() > deadline {
            bail!(
                "not all servers have followed within {} min; they go on by themselves",
                EXCHANGE_TIMEOUT.as_secs() / 60
            );
        }
        std::thread::sleep(POLL_INTERVAL);
        shown = progress;
        progress = request(data_dir, &Request::Authorities(Change::None))?.authorities;
    }
    Ok(())
}

/// A certificate or a key without one.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    name: String,
    purpose: &'static str,
    subject: Option<String>,
    issuer: Option<String>,
    /// RFC 3339.
    expires: Option<String>,
    expires_soon: bool,
}

fn check(data_dir: &Path, output: Output) -> Result<()> {
    let pki = Pki::open(&data_dir.join("pki"))?;
    let mut rows: Vec<Row> = pki.certificates()?.into_iter().map(|(name, facts)| row(name, &facts)).collect();
    let purpose = "signs tokens";
    let name = "service-account".to_owned();
    rows.push(Row { name, purpose, subject: None, issuer: None, expires: None, expires_soon: false });
    match output {
        Output::Json => println!("{}", serde_json::to_string_pretty(&rows)?),
        Output::Text => print!("{}", table(&rows)),
    }
    for warning in pki.missing_key_warnings().iter().map(String::as_str).chain(pki.rotation_warning()) {
        eprintln!("warning: {warning}");
    }
    pki.check_keys_are_complete()?;
    let soon: Vec<&str> = rows.iter().filter(|row| row.expires_soon).map(|row| row.name.as_str()).collect();
    ensure!(soon.is_empty(), "these certificates expire soon or have expired: {}", soon.join(", "));
    Ok(())
}

fn row(name: String, facts: &Facts) -> Row {
    let purpose = match facts.usage {
        None => "CA",
        Some(Use::Client) => "client",
        Some(Use::Server) => "server",
        Some(Use::Both) => "server, client",
    };
    let expires = jiff::Timestamp::from_second(facts.not_after).ok().map(|expires| expires.to_string());
    let (subject, issuer) = (Some(facts.subject.clone()), Some(facts.issuer.clone()));
    Row { name, purpose, subject, issuer, expires, expires_soon: facts.needs_attention() }
}

fn table(rows: &[Row]) -> String {
    let text = |value: &Option<String>| value.clone().unwrap_or_else(|| "-".to_owned());
    let header = ["NAME", "PURPOSE", "EXPIRES", "SUBJECT", "SIGNED BY"].map(str::to_owned);
    let cells = rows.iter().map(|row| {
        [row.name.clone(), row.purpose.to_owned(), text(&row.expires), text(&row.subject), text(&row.issuer)]
    });
    let lines: Vec<[String; 5]> = std::iter::once(header).chain(cells).collect();
    let width = |column: usize| lines.iter().map(|line| line[column].len()).max().unwrap_or_default();
    let widths: [usize; 5] = std::array::from_fn(width);
    let line = |cells: &[String; 5]| {
        let padded: Vec<String> = cells.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        format!("{}\n", padded.join("  ").trim_end())
    };
    lines.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    // proves: SE-19
    #[test]
    fn all_certificates_and_keys_are_shown_and_those_that_expire_soon_are_named() {
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(&folder.path().join("pki")).unwrap();
        let mut rows: Vec<Row> =
            pki.certificates().unwrap().into_iter().map(|(name, facts)| row(name, &facts)).collect();
        rows.iter_mut().for_each(|row| row.expires = Some("2036-01-01T00:00:00Z".to_owned()));
        rows.retain(|row| row.name != "kubelet-client");
        let expected = "\
NAME      PURPOSE  EXPIRES               SUBJECT                                SIGNED BY
admin     client   2036-01-01T00:00:00Z  CN=kubernetes-admin, O=system:masters  CN=raftsman-ca
ca        CA       2036-01-01T00:00:00Z  CN=raftsman-ca                         CN=raftsman-ca
store-ca  CA       2036-01-01T00:00:00Z  CN=raftsman-store-ca                   CN=raftsman-store-ca
";
        assert_eq!(table(&rows), expected);
        check(folder.path(), Output::Text).unwrap();
        pki.renew(&["admin".to_owned()], Some(Duration::ZERO)).unwrap();
        let error = check(folder.path(), Output::Json).unwrap_err().to_string();
        assert_eq!(error, "these certificates expire soon or have expired: admin");
    }

    #[test]
    fn the_check_fails_for_a_truncated_key() {
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(&folder.path().join("pki")).unwrap();
        std::fs::write(pki.key_file("ca"), &pki.pair("ca").unwrap().key[..100]).unwrap();
        let error = check(folder.path(), Output::Text).unwrap_err().to_string();
        assert!(error.contains("ca.key is empty or truncated"), "{error}");
    }
}
