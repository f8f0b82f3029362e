//! Length, seed and timeouts of a run with faults.

use anyhow::{Context, Result};
use std::str::FromStr;
use std::time::Duration;

const SECONDS_DEFAULT: u64 = 20;
/// Before one in this many rounds of faults, and before the chosen ones, every member must acknowledge writes.
pub(crate) const ROUNDS_BETWEEN_RECOVERIES: u32 = 3;
/// Debug builds on a busy machine are slow.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The backup is taken after this part of the time.
pub(crate) const BACKUP_AFTER: f64 = 0.75;

pub(crate) fn duration_and_seed() -> Result<(Duration, u64)> {
    let duration = Duration::from_secs(setting("RAFTSMAN_FAULTS_SECONDS", SECONDS_DEFAULT)?);
    let seed = setting("RAFTSMAN_FAULTS_SEED", rand::random())?;
    println!("RAFTSMAN_FAULTS_SEED={seed}");
    Ok((duration, seed))
}

fn setting<T: FromStr<Err: std::error::Error + Send + Sync + 'static>>(name: &str, default: T) -> Result<T> {
    match std::env::var(name) {
        Ok(text) => text.parse().with_context(|| format!("{name} is not a number")),
        Err(_) => Ok(default),
    }
}
