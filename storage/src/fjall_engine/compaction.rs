//! LSM compaction: leveled background compaction, and major compaction that drops tombstones.

pub(super) mod major;
pub(super) mod picker;
pub(super) mod run_limit;
pub(super) mod space_check;
pub(super) mod worker;
