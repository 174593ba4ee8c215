//! Raises the open file limit (`RLIMIT_NOFILE`).

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// macOS reports an unlimited hard limit, but rejects a soft limit above this.
const OPEN_MAX: u64 = 10_240;

/// Raises the soft limit to the hard limit. The node caps its connections by the result, and reports if that is too low.
pub fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raise_to = |current| setrlimit(Resource::Nofile, Rlimit { current, maximum });
    if let Err(error) = raise_to(maximum).or_else(|_| raise_to(current.map(|current| current.max(OPEN_MAX)))) {
        tracing::debug!(%error, "cannot raise the open file limit");
    }
}
