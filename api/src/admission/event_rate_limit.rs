//! EventRateLimit: limits the rate of writes of events with token buckets.

use crate::registry::Cx;
use api_machinery::status::Status;
use api_machinery::value::str_or_empty;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use std::collections::HashMap;
use std::hash::BuildHasher;
use std::num::NonZeroU32;

/// Buckets of a limit without a `cacheSize`. A further one replaces the one that was unused for the longest time.
const BUCKETS_DEFAULT: usize = 4096;
/// Concurrent requests can be checked out of order by this much. A larger difference means that the clock was set back.
const REORDER_SECONDS_MAX: i64 = 60;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    limits: Vec<Limit>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Limit {
    r#type: Scope,
    qps: NonZeroU32,
    burst: NonZeroU32,
    cache_size: Option<usize>,
    /// The time of the last use and the tokens left, by the hash of the key.
    #[serde(skip)]
    buckets: Mutex<HashMap<u64, (Timestamp, f64)>>,
}

#[derive(Debug, Deserialize)]
enum Scope {
    Server,
    Namespace,
    User,
    SourceAndObject,
}

pub(super) fn read(settings: Value) -> Result<Vec<Limit>, String> {
    crate::config::typed(settings, "eventratelimit.admission.k8s.io", "Configuration")
        .map(|config: Config| config.limits)
}

pub(super) fn check(limits: &[Limit], cx: &Cx<'_>, event: &Value) -> Result<(), Status> {
    let mut errors = Vec::new();
    for limit in limits.iter().filter(|_| !cx.dry_run) {
        let key = match limit.r#type {
            Scope::Server => String::new(),
            Scope::Namespace => cx.namespace.to_owned(),
            Scope::User => cx.user.name.clone(),
            Scope::SourceAndObject => {
                let source = ["component", "host"].map(|field| str_or_empty(event, &["source", field]));
                let object = ["kind", "namespace", "name", "uid", "apiVersion"]
                    .map(|field| str_or_empty(event, &["involvedObject", field]));
                source.concat() + &object.concat()
            }
        };
        if !limit.take(&key, cx.now) {
            errors.push(format!("limit reached on type {:?} for key {key}", limit.r#type));
        }
    }
    super::aggregate(errors)
        .map_or(Ok(()), |why| Err(Status::failure(429, "TooManyRequests", format!("Too many requests: {why}"))))
}

impl Limit {
    fn take(&self, key: &str, now: Timestamp) -> bool {
        let mut buckets = self.buckets.lock();
        let (key, burst) = (buckets.hasher().hash_one(key), f64::from(self.burst.get()));
        if buckets.len() >= self.cache_size.filter(|size| *size > 0).unwrap_or(BUCKETS_DEFAULT)
            && !buckets.contains_key(&key)
            && let Some((&oldest, _)) = buckets.iter().min_by_key(|(_, (used, _))| *used)
        {
            buckets.remove(&oldest);
        }
        let (used, tokens) = buckets.entry(key).or_insert((now, burst));
        if used.duration_since(now).as_secs() > REORDER_SECONDS_MAX {
            *used = now;
        }
        let available =
            burst.min(*tokens + now.duration_since(*used).as_secs_f64().max(0.0) * f64::from(self.qps.get()));
        (*used, *tokens) = (now.max(*used), if available >= 1.0 { available - 1.0 } else { available });
        available >= 1.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_key_gets_its_burst_and_then_its_rate() {
        let limit: Limit =
            serde_json::from_value(json!({"type": "User", "qps": 1, "burst": 2, "cacheSize": 2})).unwrap();
        let events = [("a", 0), ("a", 0), ("a", 0), ("b", 0), ("a", 1), ("c", 1), ("a", 1)];
        let taken = events.map(|(key, second)| limit.take(key, Timestamp::from_second(second).unwrap()));
        assert_eq!((taken, limit.buckets.lock().len()), ([true, true, false, true, true, true, false], 2));
    }

    #[test]
    fn a_bucket_is_refilled_after_the_clock_was_set_back() {
        let limit: Limit = serde_json::from_value(json!({"type": "Server", "qps": 1, "burst": 1})).unwrap();
        let taken = [86_400, 0, 1].map(|second| limit.take("", Timestamp::from_second(second).unwrap()));
        assert_eq!(taken, [true, false, true]);
    }
}
