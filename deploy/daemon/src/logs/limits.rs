//! Limits for the rate and the length of log lines, at the level `info` and above.
//!
//! Clients without credentials can cause warnings in libraries: rustls logs each invalid server name, and h2 each unexpected
//! acknowledgement of a PING.

use super::Format;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt;
use std::time::{Duration, Instant};
use tracing::callsite::Identifier;
use tracing::{Event, Level};
use tracing_subscriber::Registry;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};

const PERIOD: Duration = Duration::from_secs(60);
/// Output of one call site in a period. Further lines are dropped, and the next written line reports how many.
const PERIOD_BYTES_MAX: usize = 32 * 1024;
/// Length of a line of text, or of a string in JSON. The rest is replaced by [`CUT`].
const TEXT_BYTES_MAX: usize = 8 * 1024;
const CUT: &str = "[cut]";

/// Applies the limits to a formatter that writes in `format`.
pub(super) struct Limited<F> {
    inner: F,
    format: Format,
    /// Libraries that use the crate `log` share one call site per level.
    budgets: Mutex<HashMap<Identifier, Budget>>,
}

impl<F> Limited<F> {
    pub(super) fn new(inner: F, format: Format) -> Self {
        Self { inner, format, budgets: Mutex::default() }
    }

    fn with_budget<T>(&self, event: &Event<'_>, change: impl FnOnce(&mut Budget) -> T) -> T {
        change(self.budgets.lock().entry(event.metadata().callsite()).or_default())
    }
}

impl<F, N> FormatEvent<Registry, N> for Limited<F>
where
    F: FormatEvent<Registry, N>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, cx: &FmtContext<'_, Registry, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        if [Level::DEBUG, Level::TRACE].contains(event.metadata().level()) {
            return self.inner.format_event(cx, writer, event);
        }
        let Some(dropped_lines) = self.with_budget(event, |budget| budget.admit(Instant::now())) else { return Ok(()) };
        let mut original = String::new();
        self.inner.format_event(cx, Writer::new(&mut original), event)?;
        let line = limited_line(self.format, original.trim_end_matches('\n'), dropped_lines);
        self.with_budget(event, |budget| budget.used_bytes += line.len());
        writeln!(writer, "{line}")
    }
}

#[derive(Default)]
struct Budget {
    period_end: Option<Instant>,
    used_bytes: usize,
    dropped_lines: u64,
}

impl Budget {
    /// Returns the number of lines dropped since the last written one; `None` if this line is dropped too.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.period_end.is_none_or(|end| now >= end) {
            (self.period_end, self.used_bytes) = (Some(now + PERIOD), 0);
        }
        if self.used_bytes >= PERIOD_BYTES_MAX {
            self.dropped_lines += 1;
            return None;
        }
        Some(std::mem::take(&mut self.dropped_lines))
    }
}

fn limited_line(format: Format, line: &str, dropped_lines: u64) -> String {
    match (format, dropped_lines) {
        (Format::Text, 0) => escape_and_cut(line),
        (Format::Text, _) => format!("{} dropped_lines={dropped_lines}", escape_and_cut(line)),
        (Format::Json, 0) => cut_json_strings(line),
        (Format::Json, _) => {
            let unclosed = cut_json_strings(line.strip_suffix('}').unwrap_or(line));
            format!(r#"{unclosed},"dropped_lines":{dropped_lines}}}"#)
        }
    }
}

/// Cuts a line of text and escapes its control characters, so that a value cannot start a line or control a terminal.
fn escape_and_cut(line: &str) -> String {
    let mut output = String::new();
    for character in line.chars() {
        if output.len() >= TEXT_BYTES_MAX {
            return output + CUT;
        }
        if character.is_control() {
            output.extend(character.escape_default());
        } else {
            output.push(character);
        }
    }
    output
}

/// Cuts each long string, but not within an escape sequence, so that the JSON stays valid.
fn cut_json_strings(mut json: &str) -> String {
    let (mut output, mut string_bytes) = (String::new(), 0);
    while let Some(first) = json.chars().next() {
        let bytes = match json.as_bytes() {
            [b'\\', b'u', ..] => r"\u0000".len(),
            [b'\\', ..] => r"\n".len(),
            _ => first.len_utf8(),
        };
        let Some((character, rest)) = json.split_at_checked(bytes) else { break };
        string_bytes = if first == '"' { 0 } else { string_bytes + bytes };
        if string_bytes <= TEXT_BYTES_MAX {
            output.push_str(character);
        } else if string_bytes - bytes <= TEXT_BYTES_MAX {
            output.push_str(CUT);
        }
        json = rest;
    }
    output
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_of_the_next_period_reports_the_dropped_lines() {
        let (mut budget, start) = (Budget::default(), Instant::now());
        assert_eq!(budget.admit(start), Some(0));
        budget.used_bytes = PERIOD_BYTES_MAX;
        let times = [start, start + PERIOD / 2, start + PERIOD, start + PERIOD];
        assert_eq!(times.map(|now| budget.admit(now)), [None, None, Some(2), Some(0)]);
        assert_eq!(limited_line(Format::Text, "a", 2), "a dropped_lines=2");
        assert_eq!(limited_line(Format::Json, r#"{"a":{}}"#, 2), r#"{"a":{},"dropped_lines":2}"#);
    }
}
