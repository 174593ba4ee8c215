//! How many files and connections the process may have open.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// What the log and the tables have open at most, about: a log that is kept for a follower takes most of them.
const FILES: usize = 5_120;
/// For clients, peers and operators; each takes as many connections.
const PORTS: usize = 3;

/// Takes as many as the system admits. By default many systems begin with 1024, for old programs' sake: as many silent connections would
/// leave a node without a file for its log.
pub fn raise_limit(connections_max: usize) {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let limit = if raised.is_ok() { maximum } else { current };
    let enough = connections_max.saturating_mul(PORTS).saturating_add(FILES) as u64;
    if let Some(limit) = limit.filter(|limit| *limit < enough) {
        tracing::warn!(
            limit,
            "few files may be open at the same time: raise the hard limit (ulimit -Hn), or lower limits.connections_max"
        );
    }
}
