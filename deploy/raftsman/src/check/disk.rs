//! Checks the disk of the data directory, which need not exist yet.

use super::Finding;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

const FREE_GIBIBYTES_MIN: u64 = 4;
/// Every write to the store waits for a sync. etcd recommends this limit for 99 % of them.
const SYNC_TIME_MAX: Duration = Duration::from_millis(10);
/// The measurement ends after this many writes, or after [`MEASUREMENT_MAX`].
const WRITES_MAX: usize = 200;
const MEASUREMENT_MAX: Duration = Duration::from_secs(3);
const WRITE_BYTES: usize = 4096;

pub(super) fn space(data_dir: &Path) -> Finding {
    let folder = existing(data_dir);
    let outcome = rustix::fs::statvfs(folder).map_err(|error| error.to_string()).and_then(|disk| {
        let free = disk.f_bavail.saturating_mul(disk.f_frsize) >> 30;
        let text = format!("{free} GiB are free in {}", folder.display());
        if free < FREE_GIBIBYTES_MIN { Err(format!("only {text}")) } else { Ok(text) }
    });
    Finding::advised("disk space", outcome)
}

pub(super) fn sync_time(data_dir: &Path) -> Finding {
    let (subject, folder) = ("disk speed", existing(data_dir));
    match measure(folder) {
        Ok(time) => {
            let text = format!("99 % of the syncs take up to {time:.1?}; the store needs {SYNC_TIME_MAX:?}");
            Finding::advised(subject, if time > SYNC_TIME_MAX { Err(text) } else { Ok(text) })
        }
        Err(error) => Finding::required(subject, Err(format!("cannot write to {}: {error}", folder.display()))),
    }
}

/// The 99th percentile of the time for a durable write.
fn measure(folder: &Path) -> io::Result<Duration> {
    let path = folder.join(format!(".raftsman-check-{}", std::process::id()));
    let mut file = File::create_new(&path)?;
    fs::remove_file(&path)?;
    let mut times = Vec::new();
    while times.len() < WRITES_MAX && times.iter().sum::<Duration>() < MEASUREMENT_MAX {
        let start = Instant::now();
        file.write_all(&[1; WRITE_BYTES])?;
        file.sync_data()?;
        times.push(start.elapsed());
    }
    times.sort_unstable();
    Ok(times[(times.len() - 1) * 99 / 100])
}

fn existing(path: &Path) -> &Path {
    path.ancestors().find(|folder| folder.exists()).unwrap_or(Path::new("."))
}
