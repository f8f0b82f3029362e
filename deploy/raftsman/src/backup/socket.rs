//! The socket in a data directory through which `raftsman backup save` gets a backup from the process that uses the
//! directory.
//!
//! A connection requests a backup. The response begins with one line, `backup BYTES` or `error REASON`; the bytes follow.

use super::attached::Source;
use crate::local_socket;
use anyhow::{Context, Result, bail};
use daemon::{OnError, Supervisor, TaskKind};
use std::convert::Infallible;
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;
use store::backup::Backups;
use tokio::net::UnixListener;

const FILE: &str = "backup.sock";
/// A backup is aborted if its client reads nothing for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a client waits for the next bytes: the server reads its whole state before it sends the first ones.
const READ_TIMEOUT: Duration = Duration::from_secs(600);
/// After a failed accept (no file descriptors left) the loop waits this long.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);
/// Longest first line of a response.
const LINE_BYTES_MAX: u64 = 4 << 10;

const SOCKET: TaskKind = TaskKind { name: "backup socket", on_error: OnError::Log };

/// Serves backups of a running member until the shutdown, one after another.
pub(crate) fn serve(source: Source, backups: Backups, supervisor: &Supervisor) {
    let listener = match local_socket::bind(&source.data_dir, FILE, crate::files::PRIVATE_FILE_MODE) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::warn!(%error, "failed to open the backup socket: `raftsman backup save` needs a stopped server");
            return;
        }
    };
    let token = supervisor.token().clone();
    supervisor.spawn(SOCKET, async move {
        let served = async {
            loop {
                if let Err(error) = serve_next(&listener, &source, &backups).await {
                    tracing::warn!("a backup failed: {error:#}");
                }
            }
        };
        token.run_until_cancelled(served).await;
        // The next start removes it otherwise.
        let _ = fs::remove_file(source.data_dir.join(FILE));
        Ok::<(), Infallible>(())
    });
}

/// Waits for a client and sends it a backup.
async fn serve_next(listener: &UnixListener, source: &Source, backups: &Backups) -> Result<()> {
    let client = match listener.accept().await {
        Ok((client, _)) => client,
        Err(error) => {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            return Err(error).context("accept");
        }
    };
    local_socket::check_client(&client)?;
    let client = client.into_std()?;
    client.set_nonblocking(false)?;
    client.set_write_timeout(Some(WRITE_TIMEOUT))?;
    let reports = client.try_clone()?;
    let saved = async {
        let files = source.collect().await?;
        let open = move |bytes| {
            let mut client = client;
            writeln!(client, "backup {bytes}")?;
            Ok(client)
        };
        let (_, saved) = backups.save(files, open).await?;
        Ok(saved)
    };
    match saved.await {
        Ok(saved) => {
            tracing::info!(revision = saved.manifest.revision, bytes = saved.bytes, "a client took a backup");
            Ok(())
        }
        Err(error) => {
            // In the middle of a backup, its hash reveals these extra bytes. The client may be gone.
            let _: io::Result<()> = report(reports, &error);
            Err(error)
        }
    }
}

/// Sends an error without waiting. This runs on a consensus thread, and the backup may have failed because the client reads nothing.
fn report(mut client: UnixStream, error: &anyhow::Error) -> io::Result<()> {
    client.set_nonblocking(true)?;
    writeln!(client, "error {error:#}")
}

/// Receives a backup from the process that uses the data directory. Returns false if none does.
pub(super) fn receive(data_dir: &Path, out: &mut impl Write) -> Result<bool> {
    let failed = || format!("failed to request a backup from the server that uses {}", data_dir.display());
    let Some(server) = local_socket::connect(data_dir, FILE).with_context(failed)? else { return Ok(false) };
    server.set_read_timeout(Some(READ_TIMEOUT))?;
    let mut server = BufReader::new(server);
    let mut line = String::new();
    server.by_ref().take(LINE_BYTES_MAX).read_line(&mut line).with_context(failed)?;
    let line = line.trim_end();
    let Some(bytes) = line.strip_prefix("backup ").and_then(|bytes| bytes.parse::<u64>().ok()) else {
        match line.strip_prefix("error ") {
            Some(reason) => bail!("the server made no backup: {reason}"),
            None => bail!("the server made no backup: see its log"),
        }
    };
    let received = io::copy(&mut server.take(bytes), out).context("receiving the backup")?;
    if received < bytes {
        bail!("the server aborted the backup after {received} of {bytes} bytes: see its log");
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_of_a_failed_backup_does_not_wait_for_a_stalled_client() {
        let (mut server, _client) = UnixStream::pair().unwrap();
        server.set_nonblocking(true).unwrap();
        while server.write_all(&[0; 4096]).is_ok() {}
        server.set_nonblocking(false).unwrap();
        let (done, reported) = std::sync::mpsc::sync_channel(1);
        std::thread::spawn(move || done.send(report(server, &anyhow::anyhow!("timed out"))).is_ok());
        let reported = reported.recv_timeout(WRITE_TIMEOUT).expect("the report returns");
        assert_eq!(reported.unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}
