//! Tests of log streams and of termination messages from logs.

use super::*;
use futures::{StreamExt, TryStreamExt};
use std::os::unix::fs::symlink;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const LOG: &str = "2026-01-01T00:00:01.5Z stdout F one\n2026-01-01T00:00:02Z stderr P tw\n\
    2026-01-01T00:00:02Z stderr F o\n2026-01-01T00:00:03Z stdout F three\n";

/// An agent's folder with the log of one container.
struct Logs(tempfile::TempDir);

impl Logs {
    fn with(text: &str) -> Self {
        let logs = Self(tempfile::tempdir().unwrap());
        std::fs::create_dir_all(logs.path().parent().unwrap()).unwrap();
        std::fs::write(logs.path(), text).unwrap();
        logs
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("logs/n_p_u/c/0.log")
    }

    fn file(&self) -> LogFile {
        LogFile::new(&LogFolders::new(self.0.path(), None), self.path().to_str().unwrap())
    }

    async fn read(&self, options: LogOptions) -> String {
        let parts = self.file().stream(options, || async { false }).await.unwrap();
        let parts: Vec<Bytes> = parts.try_collect().await.unwrap();
        String::from_utf8(parts.concat()).unwrap()
    }
}

#[tokio::test]
async fn a_tail_does_not_grow_while_it_is_read() {
    let logs = Logs::with(LOG);
    let tail = logs.file().stream(LogOptions { tail_lines: Some(1), ..LogOptions::default() }, || async { true }).await;
    std::fs::write(logs.path(), LOG.repeat(2)).unwrap();
    assert_eq!(tail.unwrap().try_collect::<Vec<_>>().await.unwrap(), ["three\n"]);
}

#[tokio::test]
async fn a_client_gets_the_part_of_the_log_that_it_asks_for() {
    let since = Some("2026-01-01T00:00:03Z".parse().unwrap());
    for (options, want) in [
        (LogOptions::default(), "one\ntwo\nthree\n"),
        (LogOptions { tail_lines: Some(1), ..LogOptions::default() }, "three\n"),
        (LogOptions { tail_lines: Some(0), ..LogOptions::default() }, ""),
        (LogOptions { tail_lines: Some(99), ..LogOptions::default() }, "one\ntwo\nthree\n"),
        (LogOptions { since, ..LogOptions::default() }, "three\n"),
        (LogOptions { limit_bytes: Some(6), ..LogOptions::default() }, "one\ntw"),
        (LogOptions { follow: true, ..LogOptions::default() }, "one\ntwo\nthree\n"),
        (
            LogOptions { timestamps: true, ..LogOptions::default() },
            "2026-01-01T00:00:01.500000000Z one\n2026-01-01T00:00:02.000000000Z two\n\
            2026-01-01T00:00:03.000000000Z three\n",
        ),
    ] {
        assert_eq!(Logs::with(LOG).read(options.clone()).await, want, "{options:?}");
    }
}

#[tokio::test]
async fn a_termination_message_from_a_log_has_its_last_lines() {
    let line = |number: usize| format!("2026-01-01T00:00:01Z stdout F line {number} {}\n", "x".repeat(40));
    let message = Logs::with(&(0..200).map(line).collect::<String>()).file().termination_message().await.unwrap();
    assert_eq!(message.len(), TERMINATION_BYTES_MAX);
    assert!(message.ends_with(&format!("line 199 {}\n", "x".repeat(40))));
    let short: String = (0..100).map(|_| "2026-01-01T00:00:01Z stdout F x\n").collect();
    assert_eq!(Logs::with(&short).file().termination_message().await.unwrap(), "x\n".repeat(TERMINATION_LINES_MAX));
}

#[tokio::test]
async fn a_followed_log_continues_after_rotation_and_ends_with_the_container() {
    let logs = Logs::with("2026-01-01T00:00:01Z stdout F one\n");
    let path = logs.path();
    let running = Arc::new(AtomicBool::new(true));
    let state = Arc::clone(&running);
    let is_running = move || std::future::ready(state.load(Ordering::SeqCst));
    let lines = logs.file().stream(LogOptions { follow: true, ..LogOptions::default() }, is_running).await.unwrap();
    let mut lines = std::pin::pin!(lines);
    assert_eq!(lines.next().await.unwrap().unwrap(), "one\n");
    std::fs::rename(&path, path.with_extension("old")).unwrap();
    std::fs::write(&path, "2026-01-01T00:00:02Z stdout F two\n").unwrap();
    assert_eq!(lines.next().await.unwrap().unwrap(), "two\n");
    running.store(false, Ordering::SeqCst);
    assert!(lines.next().await.is_none());
}

#[tokio::test]
async fn a_line_of_any_length_is_sent_in_pieces() {
    let text = "x".repeat(5 * PIECE_BYTES_MAX + 7);
    let logs = Logs::with(&format!("2026-01-01T00:00:01Z stdout F {text}\n2026-01-01T00:00:02Z stdout F next\n"));
    assert_eq!(logs.read(LogOptions::default()).await, format!("{text}\nnext\n"));
    let since = Some("2026-01-01T00:00:02Z".parse().unwrap());
    assert_eq!(logs.read(LogOptions { since, ..LogOptions::default() }).await, "next\n");
    let lines = logs.file().stream(LogOptions::default(), || async { false }).await.unwrap();
    let longest = lines.map(|piece| piece.unwrap().len()).fold(0, |longest, one| async move { longest.max(one) }).await;
    assert!(longest <= PIECE_BYTES_MAX + 1, "{longest}");
}

#[tokio::test]
async fn a_termination_message_from_a_log_without_line_breaks_is_its_end() {
    let logs = Logs::with("2026-01-01T00:00:01Z stdout F x");
    std::fs::File::options().write(true).open(logs.path()).unwrap().set_len(1 << 40).unwrap();
    assert_eq!(logs.file().termination_message().await.unwrap().len(), TERMINATION_BYTES_MAX);
}

#[tokio::test]
async fn a_log_that_was_replaced_by_a_link_is_not_read() {
    let logs = Logs::with(LOG);
    let secret = logs.0.path().join("secret");
    std::fs::rename(logs.path(), &secret).unwrap();
    symlink(&secret, logs.path()).unwrap();
    assert!(logs.file().stream(LogOptions::default(), || async { false }).await.is_err());
    assert!(logs.file().termination_message().await.is_err());
}
