//! The engine's share of the process's file descriptors.

use rustix::process::{Resource, getrlimit};

use super::FjallSettings;

/// The descriptor cache takes at most this fraction of the open file limit. A miss costs one `open`.
const CACHE_DIVISOR: usize = 8;
/// fjall rejects a smaller cache.
const CACHE_MIN: usize = 10;
/// Descriptors outside the cache. A compaction opens one file per run: about 200 at the L0 run limit, or half as many in each of
/// two concurrent compactions at the limit for flushes. The rest is for files being written, reads, directory syncs, the scrub,
/// and fjall's rounding of the cache size.
const UNCACHED_MAX: usize = 272;

impl FjallSettings {
    /// The file descriptors that an engine needs in a process with this open file limit.
    #[must_use]
    pub fn descriptors_max(&self, limit: usize) -> usize {
        self.cached_under(limit) + UNCACHED_MAX
    }

    /// The size of the descriptor cache in this process.
    pub(super) fn cached_files(&self) -> usize {
        let limit = getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok());
        self.cached_under(limit.unwrap_or(usize::MAX))
    }

    fn cached_under(&self, limit: usize) -> usize {
        self.open_files_max.min((limit / CACHE_DIVISOR).max(CACHE_MIN))
    }
}
