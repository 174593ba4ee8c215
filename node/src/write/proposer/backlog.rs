//! Admission by cost: limits the work that waits for a shard's batches.
//!
//! Only the cost beyond a command's size counts here, because [`crate::limits::admission`] limits the bytes. Medium and large commands
//! have separate limits, so that a flood of large ones does not shut out the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::cost::{Class, SMALL_MAX};

/// The limit per class: about 700,000 tags, which a shard stores in about a second.
pub(super) const WORK_MAX: usize = 128 * 1024 * 1024;

/// The work of the commands that wait for a batch.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    medium: Arc<AtomicUsize>,
    large: Arc<AtomicUsize>,
}

/// A command's share of the backlog, released on drop.
#[derive(Debug)]
pub(super) struct Share(Option<(Arc<AtomicUsize>, usize)>);

impl Backlog {
    /// Adds a command, or returns `None` if its class has reached the limit. Below the limit any command is admitted, or cheaper
    /// ones could keep it out forever.
    pub(super) fn admit(&self, cost: usize, bytes: usize) -> Option<Share> {
        let work = cost - bytes;
        if work <= SMALL_MAX {
            return Some(Share(None));
        }
        let total = if Class::of(cost) == Class::Large { &self.large } else { &self.medium };
        let before = total.fetch_add(work, Ordering::Relaxed);
        let share = Share(Some((Arc::clone(total), work)));
        (before < WORK_MAX).then_some(share)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if let Some((total, work)) = &self.0 {
            total.fetch_sub(*work, Ordering::Relaxed);
        }
    }
}
