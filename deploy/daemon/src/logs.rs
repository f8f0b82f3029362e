//! Logs on standard error or in files: text for people, JSON for machines; `RAFTSMAN_LOG` filters as `tracing`'s `EnvFilter`.
//!
//! A thread of its own writes the lines, so that a full pipe or a hanging disk blocks no caller. Before the process ends, call [`flush`]
//! or log an event with the field `fatal = true`.

mod limits;
mod queue;

use limits::Limited;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::fs::File;
use std::io::Write;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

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
    install_queue(format, default_filter, vec![std::io::stderr()]);
}

/// Like [`init`], but writes each line to all of `outputs`.
pub fn init_with_outputs(format: Format, default_filter: &str, outputs: Vec<File>) {
    install_queue(format, default_filter, outputs);
}

/// Like [`init`], but each caller writes its own lines. For tools that must drop no line, or keep the order with other output.
pub fn init_blocking(format: Format, default_filter: &str) {
    if install(format, default_filter, BoxMakeWriter::new(std::io::stderr)) {
        log_panics();
    }
}

/// Waits until the lines that were logged so far are written, but at most 2 s.
pub fn flush() {
    queue::flush();
}

/// Writes the last line of a failed process to standard error, wherever the logs go. Waits at most 2 s, because it can be a full pipe.
pub fn print_before_exit(line: &str) {
    // A failed write cannot be reported anywhere.
    let write = |text: &str| drop(std::io::stderr().write_all(text.as_bytes()));
    let (done, written) = std::sync::mpsc::sync_channel::<()>(1);
    let text = format!("{line}\n");
    let writer = std::thread::Builder::new().spawn(move || {
        write(&text);
        drop(done);
    });
    match writer {
        Ok(_) => _ = written.recv_timeout(queue::FLUSH_TIMEOUT),
        // The limit of threads may be the error to report.
        Err(_) => write(&format!("{line}\n")),
    }
}

fn install_queue(format: Format, default_filter: &str, outputs: Vec<impl Write + Send + 'static>) {
    if install(format, default_filter, BoxMakeWriter::new(queue::Sender::default())) {
        let thread = std::thread::Builder::new().name("logs".into());
        thread.spawn(move || queue::write_forever(outputs)).expect("a new process can start a thread");
        log_panics();
    }
}

/// Returns false if there is a subscriber already.
fn install(format: Format, default_filter: &str, writer: BoxMakeWriter) -> bool {
    let filter = EnvFilter::try_from_env("RAFTSMAN_LOG").unwrap_or_else(|_| EnvFilter::new(default_filter));
    let without_responses = filter_fn(|event| !may_contain_response(event));
    // A failed write would be reported with `eprintln!`, which panics if standard error is a file on a full disk.
    let builder = tracing_subscriber::fmt().log_internal_errors(false).with_env_filter(filter).with_writer(writer);
    let outcome = match format {
        Format::Text => builder
            .with_ansi(false)
            .map_event_format(|inner| Limited::new(inner, format))
            .finish()
            .with(without_responses)
            .try_init(),
        Format::Json => builder
            .json()
            .map_event_format(|inner| Limited::new(inner, format))
            .finish()
            .with(without_responses)
            .try_init(),
    };
    outcome.inspect_err(|_| tracing::debug!("logs were already set up")).is_ok()
}

/// kube logs the whole body of a response that it cannot decode, which can be a Secret. Its caller gets the error, too.
fn may_contain_response(event: &tracing::Metadata<'_>) -> bool {
    event.target() == "kube_client::client" && *event.level() == tracing::Level::WARN
}

/// Reports panics as log lines, with their format and limits. If the filter would hide them, they stay on standard error.
fn log_panics() {
    if !tracing::enabled!(tracing::Level::ERROR) {
        return;
    }
    std::panic::set_hook(Box::new(|panic| {
        let (thread, backtrace) = (std::thread::current(), Backtrace::capture());
        let backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| backtrace.to_string());
        tracing::error!(thread = thread.name(), backtrace = backtrace.as_deref(), "{panic}");
        // The panic can end the process.
        flush();
    }));
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    const IN_CHILD: &str = "LOGS_TEST_IN_CHILD";

    /// Runs `test` in a child process, and returns the log of `events`; `None` in the child.
    fn log_of(test: &str, format: Format, events: fn()) -> Option<String> {
        if std::env::var_os(IN_CHILD).is_some() {
            init(format, "debug");
            events();
            flush();
            return None;
        }
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.arg("--nocapture").env_remove("RUST_BACKTRACE");
        let output = child.arg(test).env(IN_CHILD, "1").env_remove("RAFTSMAN_LOG").output().unwrap();
        Some(String::from_utf8(output.stderr).unwrap())
    }

    #[test]
    fn responses_that_kube_cannot_decode_are_not_logged() {
        let events = || {
            tracing::warn!(target: "kube_client::client", "a Secret");
            tracing::debug!(target: "kube_client::client::builder", "a request");
        };
        let Some(log) = log_of("responses_that_kube_cannot_decode_are_not_logged", Format::Text, events) else {
            return;
        };
        assert!(!log.contains("a Secret") && log.contains("a request"), "{log}");
    }

    #[test]
    fn a_flood_drops_only_its_own_lines() {
        let events = || {
            for _ in 0..5000 {
                tracing::warn!("flood");
                tracing::debug!("detail");
            }
            tracing::warn!("other");
        };
        let Some(log) = log_of("a_flood_drops_only_its_own_lines", Format::Text, events) else { return };
        let [flood, detail, other] = ["flood", "detail", "other"].map(|message| log.matches(message).count());
        assert!((100..2500).contains(&flood), "{flood}");
        assert_eq!((detail, other), (5000, 1));
    }

    #[test]
    fn a_blocked_output_blocks_no_caller_and_loses_only_counted_lines() {
        const LINES: usize = 1_000;
        let events = || {
            let _blocked = std::io::stderr().lock();
            let (done, logged) = std::sync::mpsc::sync_channel(1);
            std::thread::spawn(move || {
                let filler = "x".repeat(10_000);
                (0..LINES).for_each(|_| tracing::debug!(%filler, "detail"));
                tracing::info!("newest");
                done.send(()).unwrap();
            });
            logged.recv_timeout(std::time::Duration::from_secs(30)).unwrap();
        };
        let test = "a_blocked_output_blocks_no_caller_and_loses_only_counted_lines";
        let Some(log) = log_of(test, Format::Text, events) else { return };
        let reports = log.lines().filter_map(|line| line.split_once(" lines="));
        let dropped: usize = reports.map(|(_, count)| count.parse::<usize>().unwrap()).sum();
        assert!(dropped > 0 && log.contains("newest"));
        assert_eq!(log.matches("detail").count() + dropped, LINES);
    }

    #[test]
    fn a_fatal_line_is_written_before_the_caller_continues() {
        let events: fn() = || {
            let blocked = std::io::stderr().lock();
            (0..10_000).for_each(|_| tracing::debug!("detail"));
            drop(blocked);
            tracing::error!(fatal = true, "the end");
            std::process::exit(1)
        };
        let test = "a_fatal_line_is_written_before_the_caller_continues";
        let Some(log) = log_of(test, Format::Text, events) else { return };
        assert_eq!(log.matches("detail").count(), 10_000);
        assert!(log.ends_with("the end fatal=true\n"));
    }

    #[test]
    fn a_value_cannot_forge_a_line() {
        let events = || tracing::warn!(error = %"c\r\n\x1b[2K", "a\nb");
        let Some(log) = log_of("a_value_cannot_forge_a_line", Format::Text, events) else { return };
        assert!(log.ends_with("a\\nb error=c\\r\\n\\u{1b}[2K\n"), "{log:?}");
    }

    #[test]
    fn a_long_line_of_text_is_cut() {
        let events = || tracing::warn!("{}", "€".repeat(20_000));
        let Some(log) = log_of("a_long_line_of_text_is_cut", Format::Text, events) else { return };
        assert!(log.len() < 10_000 && log.ends_with("€[cut]\n"), "{}", log.len());
    }

    #[test]
    fn a_long_line_of_json_is_cut_and_stays_valid() {
        let events = || tracing::warn!(a = "\x01".repeat(20_000), b = "\"".repeat(20_000), c = "kept");
        let Some(log) = log_of("a_long_line_of_json_is_cut_and_stays_valid", Format::Json, events) else { return };
        assert!(log.len() < 20_000, "{}", log.len());
        assert!(log.contains(r#"\u0001[cut]","b":"\""#) && log.contains(r#"\"[cut]","c":"kept"}"#), "{log}");
    }

    #[test]
    fn a_log_on_a_full_disk_causes_no_panic() {
        if std::env::var_os(IN_CHILD).is_some() {
            init(Format::Text, "info");
            tracing::error!("this line is lost");
            flush();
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

    #[test]
    fn panics_have_the_limits_of_other_lines() {
        let events = || {
            for _ in 0..100 {
                assert!(std::panic::catch_unwind(|| assert_eq!("x".repeat(20_000), "")).is_err());
            }
        };
        let Some(log) = log_of("panics_have_the_limits_of_other_lines", Format::Text, events) else { return };
        assert!((1..100_000).contains(&log.len()), "{}", log.len());
        assert!(log.lines().all(|line| line.contains("logs.rs:") && line.ends_with("x[cut]")), "{log}");
    }
}
