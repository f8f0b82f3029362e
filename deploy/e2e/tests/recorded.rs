//! Compares the writes of the controllers with those that kube-controller-manager made for the same objects.
//!
//! `recorded/README.md` describes the cases and how to record them.

#[path = "recorded/case.rs"]
mod case;
#[path = "recorded/fields.rs"]
mod fields;
#[path = "recorded/history.rs"]
mod history;

use anyhow::{Context, Result, ensure};
use case::Case;
use e2e::transcript::{self, Shell};
use e2e::{Process, Server, binary};
use history::History;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

/// Names a kube-controller-manager. If set, it runs instead of the built-in controllers, and the cases are rewritten.
const RECORD_VARIABLE: &str = "RAFTSMAN_RECORD_FROM";
/// These plugins add the same fields to all pods or nodes, which would only make the recordings longer.
const PLUGINS_DISABLED: &str = "ServiceAccount,DefaultTolerationSeconds,Priority,TaintNodesByCondition";

/// The nodes of these cases send no heartbeats, so the controllers that react to that are left out.
/// kube-controller-manager allocates ranges for pods only on request.
#[tokio::test]
async fn controllers_write_the_same_as_kube_controller_manager() -> Result<()> {
    run_all("cases", 0, "*,-node-lifecycle-controller,-taint-eviction-controller,-node-ipam-controller").await
}

#[tokio::test]
async fn controllers_of_nodes_write_the_same_as_kube_controller_manager() -> Result<()> {
    run_all("with-node", 1, "*").await
}

/// Runs the cases of a folder at the same time, on one server.
async fn run_all(folder: &str, hollow_nodes: usize, controllers: &str) -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/recorded");
    let scratch = tempfile::tempdir()?;
    let audit_log = scratch.path().join("audit.log");
    let stock = std::env::var_os(RECORD_VARIABLE).map(PathBuf::from);
    let flags = vec![
        "--disable=scheduler".to_owned(),
        "--disable=load-balancer".to_owned(),
        if stock.is_some() { "--disable=controllers".to_owned() } else { format!("--controllers={controllers}") },
        format!("--disable-admission-plugins={PLUGINS_DISABLED}"),
        format!("--audit-policy-file={}", root.join("audit-policy.yaml").display()),
        format!("--audit-log-path={}", audit_log.display()),
    ];
    let mut server = Server::start_with(hollow_nodes, flags).await?;
    let stock = stock.map(|program| start_stock(&program, &server, controllers)).transpose()?;
    let shell = Shell {
        version: "newest".to_owned(),
        variables: vec![
            ("KUBECTL".to_owned(), binary::kubectl("newest")?),
            ("KUBECONFIG".to_owned(), server.kubeconfig()),
            ("HOME".to_owned(), scratch.path().to_owned()),
            ("BASH_ENV".to_owned(), "./commands.sh".into()),
        ],
        folder: root.clone(),
    };
    // Fills kubectl's cache of discovery once, instead of in all cases at the same time.
    transcript::execute("$KUBECTL api-resources", &shell)?;
    let history = Mutex::new(History::open(&audit_log)?);
    let files = std::fs::read_dir(root.join(folder))?;
    let cases = files.map(|file| Case::read(file?.path(), &shell, &history)).collect::<Result<Vec<_>>>()?;
    ensure!(!cases.is_empty(), "no cases in {folder}");

    let run = if stock.is_some() { Case::record } else { Case::replay };
    let results: Vec<Result<Case>> = std::thread::scope(|scope| {
        let threads: Vec<_> = cases.into_iter().map(|case| scope.spawn(move || run(case))).collect();
        threads.into_iter().map(|thread| thread.join().ok().context("a case panicked")?).collect()
    });
    let errors = results.into_iter().filter_map(|result| result.and_then(Case::check_no_later_writes).err());
    let failures: Vec<String> = errors.map(|error| format!("{error:#}")).collect();
    let log = stock.as_ref().unwrap_or(server.process()).log_tail();
    ensure!(failures.is_empty(), "{}\n\n--- log of the controllers\n{log}", failures.join("\n\n"));
    Ok(())
}

fn start_stock(program: &Path, server: &Server, controllers: &str) -> Result<Process> {
    let mut command = Command::new(program);
    command.current_dir(server.data_dir()).arg(format!("--controllers={controllers}")).args([
        "--kubeconfig=admin.kubeconfig",
        "--secure-port=0",
        "--leader-elect=false",
        "--kube-api-qps=500",
        "--use-service-account-credentials",
        "--service-account-private-key-file=pki/service-account.key",
        "--root-ca-file=pki/ca.crt",
        "--cluster-signing-cert-file=pki/ca.crt",
        "--cluster-signing-key-file=pki/ca.key",
    ]);
    Process::start(command, &server.data_dir().join("kube-controller-manager.log"))
}
