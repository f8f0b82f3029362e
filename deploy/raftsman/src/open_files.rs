//! The limit of open files. Every connection, log segment and database file needs a descriptor, and many systems start
//! programs with a soft limit of 1,024 for the sake of old ones that use `select`.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// A lower limit causes a warning: connections can be rejected before the API server or a proxy has reached its own limit.
const RECOMMENDED_MIN: usize = 65_535;

/// Raises the limit of this process as far as the system permits, as Go programs such as kube-apiserver do at their start.
pub(crate) fn raise_limit() {
    raise_soft_limit();
    let limit = daemon::descriptors::limit();
    if limit < RECOMMENDED_MIN {
        tracing::warn!(
            limit,
            recommended = RECOMMENDED_MIN,
            "the limit of open files is low, so connections may be rejected: raise `ulimit -Hn` or LimitNOFILE"
        );
    }
}

fn raise_soft_limit() {
    let limit = getrlimit(Resource::Nofile);
    if limit.current == limit.maximum {
        return;
    }
    match setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        Ok(()) => tracing::debug!(from = ?limit.current, to = ?limit.maximum, "raised the limit of open files"),
        Err(error) => tracing::warn!(%error, limit = ?limit.current, "failed to raise the limit of open files"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_soft_limit_becomes_the_hard_limit() {
        let limit = getrlimit(Resource::Nofile);
        let lower = limit.maximum.map_or(65_536, |maximum| maximum - 1);
        setrlimit(Resource::Nofile, Rlimit { current: Some(lower), ..limit }).unwrap();
        raise_limit();
        assert_eq!(getrlimit(Resource::Nofile).current, limit.maximum);
    }
}
