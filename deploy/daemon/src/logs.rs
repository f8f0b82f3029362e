//! Logs on standard error or in files: text for people, JSON for machines; `RAFTSMAN_LOG` filters as `tracing`'s `EnvFilter`.

use std::fs::File;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::{BoxMakeWriter, MakeWriterExt};

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    /// One readable line an event.
    #[default]
    Text,
    /// One JSON object an event.
    Json,
}

/// Installs the process-wide subscriber; a second call changes nothing. `default_filter` counts where `RAFTSMAN_LOG` is unset.
pub fn init(format: Format, default_filter: &str) {
    install(format, default_filter, BoxMakeWriter::new(std::io::stderr));
}

/// Like [`init`], but writes each line to all of `outputs`.
pub fn init_with_outputs(format: Format, default_filter: &str, outputs: Vec<File>) {
    let writer =
        outputs.into_iter().fold(BoxMakeWriter::new(std::io::sink), |all, file| BoxMakeWriter::new(all.and(file)));
    install(format, default_filter, writer);
}

fn install(format: Format, default_filter: &str, writer: BoxMakeWriter) {
    let filter = EnvFilter::try_from_env("RAFTSMAN_LOG").unwrap_or_else(|_| EnvFilter::new(default_filter));
    // A failed write would be reported with `eprintln!`, which panics if standard error is a file on a full disk.
    let builder = tracing_subscriber::fmt().log_internal_errors(false).with_env_filter(filter).with_writer(writer);
    let outcome = match format {
        Format::Text => builder.with_ansi(false).try_init(),
        Format::Json => builder.json().try_init(),
    };
    if outcome.is_err() {
        tracing::debug!("logs were already set up");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn a_log_on_a_full_disk_causes_no_panic() {
        const IN_CHILD: &str = "LOGS_TEST_IN_CHILD";
        if std::env::var_os(IN_CHILD).is_some() {
            init(Format::Text, "info");
            tracing::error!("this line is lost");
            return;
        }
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["a_log_on_a_full_disk_causes_no_panic", "--nocapture"])
            .env(IN_CHILD, "1")
            .env_remove("RAFTSMAN_LOG")
            .stderr(File::options().write(true).open("/dev/full").unwrap())
            .output()
            .unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
    }
}
