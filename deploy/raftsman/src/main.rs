//! The `raftsman` binary: one subcommand per file.

mod config;
mod data_dir;
mod files;
mod https;
mod join;
mod kubeconfig;
mod local_socket;
mod moved_store;
mod network;
mod open_files;
mod pki;
mod reencrypt;
mod runtimes;

mod agent;
mod backup;
mod certificate;
mod check;
mod completion;
mod demo;
mod leader;
mod member;
mod migration;
mod restore;
mod server;
mod status;
mod stop_containers;
mod store;
mod support_bundle;
mod token;
mod version;

use ::store::StartError;
use clap::{Parser, Subcommand};
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// A Kubernetes control plane on its own replicated store.
#[derive(Parser)]
#[command(name = "raftsman", version = version::PRODUCT, disable_help_subcommand = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run everything: store, API server, controllers, scheduler and node agent
    Server(Box<server::Arguments>),
    /// Run this machine as a node of a cluster
    Agent(Box<agent::Arguments>),
    /// Create, list, rotate and delete the tokens with which agents join
    Token(token::Arguments),
    /// Report what this machine lacks to run a server or an agent
    Check(Box<check::Arguments>),
    /// Write an archive with versions, settings, logs and health, for a bug report
    SupportBundle(support_bundle::Arguments),
    /// Run the store alone, with etcd's flag names
    Store(Box<store::Arguments>),
    /// Create the directory of keys that the servers of one cluster share
    Pki(pki::Arguments),
    /// Show and renew certificates, and replace the CA of a running cluster
    Certificate(certificate::Arguments),
    /// Show the members of the cluster, its leader, and numbers of nodes and pods
    Status(status::Arguments),
    /// List, add, promote, remove and replace servers of the cluster
    Member(member::Arguments),
    /// Move the leadership of the store to another server
    Leader(leader::Arguments),
    /// Run a small Deployment and print a page from one of its pods
    Demo(demo::Arguments),
    /// Encrypt all objects in the store with the current keys, after these have changed
    Reencrypt(reencrypt::Arguments),
    /// Write a backup of a server or store, or read one
    Backup(backup::Arguments),
    /// Make a new data directory from a backup
    Restore(restore::Arguments),
    /// Make a new data directory from the etcd snapshot and the certificates of a kubeadm cluster
    Import(Box<migration::import::Arguments>),
    /// Write an etcd snapshot and certificates on which kube-apiserver starts
    Export(migration::export::Arguments),
    /// Stop the containers that a server on this machine has left running
    StopContainers(stop_containers::Arguments),
    /// Print a kubeconfig for the cluster's administrator
    Kubeconfig(kubeconfig::Arguments),
    /// Print the version
    Version(version::Arguments),
    /// Print a shell completion script
    Completion(completion::Arguments),
}

/// Exit status after which systemd does not restart the server (`RestartPreventExitStatus`). Its data directory is or will be emptied,
/// and a restart would begin a new cluster there, which can take the virtual address of the old one.
const STAY_STOPPED: u8 = 78;

fn main() -> ExitCode {
    let outcome = parse_and_run();
    daemon::logs::flush();
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            daemon::logs::print_before_exit(&format!("error: {}", message(&error)));
            let must_join_again =
                matches!(error.downcast_ref(), Some(StartError::Removed(_) | StartError::Moved { .. }));
            if must_join_again { ExitCode::from(STAY_STOPPED) } else { ExitCode::FAILURE }
        }
    }
}

fn parse_and_run() -> anyhow::Result<()> {
    let arguments = store::etcd_flags::expand(std::env::args_os().collect(), std::env::vars_os())?;
    let command = Arguments::parse_from(arguments).command;
    // `raftsman store` installs its own TLS provider, which depends on its flags.
    if !matches!(command, Command::Store(_)) {
        install_tls_provider(rustls::crypto::aws_lc_rs::default_provider())?;
    }
    run(command)
}

fn install_tls_provider(provider: rustls::crypto::CryptoProvider) -> anyhow::Result<()> {
    provider.install_default().map_err(|_| anyhow::anyhow!("a TLS provider was already installed"))
}

fn run(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Server(arguments) => server::run(*arguments),
        Command::Agent(arguments) => agent::run(*arguments),
        Command::Token(arguments) => token::run(&arguments),
        Command::Check(arguments) => check::run(*arguments),
        Command::SupportBundle(arguments) => support_bundle::run(&arguments),
        Command::Store(arguments) => store::run(*arguments),
        Command::Pki(arguments) => pki::run(&arguments),
        Command::Certificate(arguments) => certificate::run(&arguments),
        Command::Status(arguments) => status::run(&arguments),
        Command::Member(arguments) => member::run(&arguments),
        Command::Leader(arguments) => leader::run(&arguments),
        Command::Demo(arguments) => demo::run(&arguments),
        Command::Reencrypt(arguments) => reencrypt::run(&arguments),
        Command::Backup(arguments) => backup::run(arguments),
        Command::Restore(arguments) => restore::run(&arguments),
        Command::Import(arguments) => migration::import::run(*arguments),
        Command::Export(arguments) => migration::export::run(arguments),
        Command::StopContainers(arguments) => stop_containers::run(&arguments),
        Command::Kubeconfig(arguments) => kubeconfig::run(&arguments),
        Command::Version(arguments) => version::run(&arguments),
        Command::Completion(arguments) => completion::run(&arguments),
    }
}

/// The error and its causes in one line. A cause that the message contains already is left out.
fn message(error: &anyhow::Error) -> String {
    error
        .chain()
        .skip(1)
        .map(ToString::to_string)
        .fold(error.to_string(), |text, cause| if text.contains(&cause) { text } else { format!("{text}: {cause}") })
}

#[cfg(test)]
mod tests {
    use super::message;

    #[test]
    fn a_cause_is_printed_once() {
        let taken = || std::io::Error::other("address in use");
        let both = anyhow::Error::new(taken()).context("listening on 127.0.0.1:1: address in use");
        assert_eq!(message(&both), "listening on 127.0.0.1:1: address in use");
        assert_eq!(message(&anyhow::Error::new(taken()).context("the server")), "the server: address in use");
    }
}
