//! Raises the open file limit (`RLIMIT_NOFILE`).

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Approximate maximum of files that the WAL and state store keep open. Most are WAL segments retained for a follower.
const FILES: usize = 5_120;
/// The client, peer and HTTP ports each accept `connections_max` connections.
const PORTS: usize = 3;

/// Raises the soft limit to the hard limit. With the common default of 1,024, idle connections could leave no file descriptor for
/// the WAL.
pub fn raise_limit(connections_max: usize) {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let limit = if raised.is_ok() { maximum } else { current };
    let enough = connections_max.saturating_mul(PORTS).saturating_add(FILES) as u64;
    if let Some(limit) = limit.filter(|limit| *limit < enough) {
        tracing::warn!(limit, "open file limit is too low: raise the hard limit (ulimit -Hn) or lower limits.connections_max");
    }
}
