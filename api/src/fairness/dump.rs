//! The tables at `/debug/api_priority_and_fairness/`, with the columns of kube-apiserver.

use super::Fairness;
use super::level::{Entry, Level};
use api_machinery::flowcontrol::queue_set::Request;
use api_machinery::flowcontrol::{Key, Mode};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

const FOLDER: &str = "/debug/api_priority_and_fairness/";
/// Rows of idle queues per priority level. Configured numbers of queues can be much larger.
const QUEUES_MAX: u32 = 1024;
/// The narrowest column, as in kube-apiserver.
const COLUMN_MIN: usize = 8;
/// The widest column. Longer cells are complete, but not aligned. `write!` panics for a width above 65,535.
const COLUMN_MAX: usize = 256;

const LEVEL_COLUMNS: [&str; 10] = [
    "PriorityLevelName",
    "ActiveQueues",
    "IsIdle",
    "IsQuiescing",
    "WaitingRequests",
    "ExecutingRequests",
    "DispatchedRequests",
    "RejectedRequests",
    "TimedoutRequests",
    "CancelledRequests",
];
const QUEUE_COLUMNS: [&str; 9] = [
    "PriorityLevelName",
    "Index",
    "PendingRequests",
    "ExecutingRequests",
    "SeatsInUse",
    "NextDispatchR",
    "InitialSeatsSum",
    "MaxSeatsSum",
    "TotalWorkSum",
];
const REQUEST_COLUMNS: [&str; 10] = [
    "PriorityLevelName",
    "FlowSchemaName",
    "QueueIndex",
    "RequestIndexInQueue",
    "FlowDistingsher",
    "ArriveTime",
    "InitialSeats",
    "FinalSeats",
    "AdditionalLatency",
    "StartTime",
];
const DETAIL_COLUMNS: [&str; 8] =
    ["UserName", "Verb", "APIPath", "Namespace", "Name", "APIVersion", "Resource", "SubResource"];

type Row = Vec<String>;

impl Fairness {
    /// The document at a path; `None` if there is none.
    pub(crate) fn dump(&self, path: &str, with_details: bool) -> Option<String> {
        let config = Arc::clone(&self.config.read());
        let rows = |columns: &[&str], rows: &dyn Fn(&Level) -> Vec<Row>| {
            let head = columns.iter().map(|column| (*column).to_owned()).collect();
            std::iter::once(head).chain(config.levels().flat_map(|level| rows(level))).collect::<Vec<Row>>()
        };
        Some(table(&match path.strip_prefix(FOLDER)? {
            "dump_priority_levels" => {
                let is_deleted = |level: &Level| config.is_retired(level);
                rows(&LEVEL_COLUMNS, &|level| vec![level_row(level, is_deleted(level))])
            }
            "dump_queues" => rows(&QUEUE_COLUMNS, &queue_rows),
            "dump_requests" if with_details => {
                let columns = [&REQUEST_COLUMNS[..], &DETAIL_COLUMNS[..]].concat();
                rows(&columns, &|level| request_rows(level, true))
            }
            "dump_requests" => rows(&REQUEST_COLUMNS, &|level| request_rows(level, false)),
            _ => return None,
        }))
    }
}

fn level_row(level: &Level, is_deleted: bool) -> Row {
    level.read(|requests| {
        let active_queues = requests.queues().filter(|(_, queue)| !queue.is_empty()).count();
        let ((waiting, running), totals) = (requests.counts(), requests.totals());
        vec![
            level.name().to_owned(),
            active_queues.to_string(),
            requests.is_idle().to_string(),
            is_deleted.to_string(),
            waiting.to_string(),
            running.to_string(),
            totals.dispatched.to_string(),
            totals.rejected.to_string(),
            // kube-apiserver counts these requests as cancelled, too.
            "0".to_owned(),
            totals.cancelled.to_string(),
        ]
    })
}

fn queue_rows(level: &Level) -> Vec<Row> {
    level.read(|requests| {
        let queues: BTreeMap<u32, _> = requests.queues().collect();
        let configured = if let Mode::Queue { queues, .. } = requests.mode() { queues.min(QUEUES_MAX) } else { 0 };
        let indexes = (0..configured).chain(queues.range(configured..).map(|(index, _)| *index));
        let row = |index: u32| {
            let mut row = vec![level.name().to_owned(), index.to_string()];
            let Some(queue) = queues.get(&index) else {
                row.extend(["0", "0", "0", "0.00000000ss", "0", "0", "0.00000000ss"].map(str::to_owned));
                return row;
            };
            let waiting = || queue.waiting().filter_map(|key| requests.get(key));
            row.extend([
                queue.len().to_string(),
                queue.running().to_string(),
                queue.seats().to_string(),
                format!("{:.8}ss", queue.position()),
                waiting().map(|request| request.work.seats).sum::<u32>().to_string(),
                waiting().map(|request| request.work.width()).sum::<u32>().to_string(),
                format!("{:.8}ss", queue.waiting_work()),
            ]);
            row
        };
        indexes.map(row).collect()
    })
}

fn request_rows(level: &Level, with_details: bool) -> Vec<Row> {
    let (now, time) = (level.now(), jiff::Timestamp::now());
    let show = |at: Duration| (time - now.saturating_sub(at)).to_string();
    level.read(|requests| {
        let mut positions: BTreeMap<Key, usize> = BTreeMap::new();
        for (_, queue) in requests.queues() {
            positions.extend(queue.waiting().enumerate().map(|(at, key)| (key, at)));
        }
        let number = |number: Option<i64>| number.unwrap_or(-1).to_string();
        let row = |(key, request): (Key, &Request<Entry>)| {
            let (cx, flow) = (request.info.cx.as_ref()?, &request.info.flow);
            let mut row = vec![
                level.name().to_owned(),
                flow.name().to_owned(),
                number(request.queue.map(i64::from)),
                number(positions.get(&key).map(|at| *at as i64)),
                flow.distinguisher(cx).to_owned(),
                show(request.arrived),
                request.work.seats.to_string(),
                request.work.final_seats.to_string(),
                format!("{:?}", request.work.final_time),
                // Go's zero time, for requests that wait.
                request.started.map_or_else(|| "0001-01-01T00:00:00Z".to_owned(), show),
            ];
            if with_details {
                let info = &cx.info;
                let version = match info.group() {
                    "" => info.version().to_owned(),
                    group => format!("{group}/{}", info.version()),
                };
                let details = [
                    &*cx.user.name,
                    info.verb().as_str(),
                    info.path(),
                    info.namespace(),
                    info.name(),
                    &version,
                    info.resource(),
                    info.subresource(),
                ];
                row.extend(details.map(str::to_owned));
            }
            Some(row)
        };
        requests.requests().filter_map(row).collect()
    })
}

/// Aligns the columns. A comma follows each cell but the last one of a row.
fn table(rows: &[Row]) -> String {
    let columns = rows.first().map_or(0, Vec::len);
    let width = |column: usize| {
        let widest = rows.iter().map(|row| row[column].chars().count() + ", ".len()).max();
        widest.unwrap_or_default().clamp(COLUMN_MIN, COLUMN_MAX)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let mut text = String::new();
    for row in rows {
        for (at, (cell, width)) in row.iter().zip(&widths).enumerate() {
            let outcome = match at + 1 < columns {
                true => write!(text, "{:width$}", format!("{cell}, ")),
                false => writeln!(text, "{cell}"),
            };
            outcome.expect("a string accepts all text");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let row = |cells: [&str; 3]| cells.map(str::to_owned).to_vec();
        let rows = [row(["PriorityLevelName", "Index", "X"]), row(["a", "10", ""])];
        assert_eq!(table(&rows), "PriorityLevelName, Index,  X\na,                 10,     \n");
    }

    #[test]
    fn a_very_long_cell_does_not_widen_the_other_rows() {
        let long = "x".repeat(65_534);
        let text = table(&[vec!["UserName".to_owned(), "Verb".to_owned()], vec![long.clone(), "get".to_owned()]]);
        assert!(text.ends_with(&format!("Verb\n{long}, get\n")));
        assert!(text.len() < long.len() + 1_000);
    }
}
