//! Upper bounds of the cost that a node assigns to a request. It keeps the order of a batch only if the batch is cheap: see
//! [`cairn_client::Cairn::write_batch`].

use cairn_machine::PersistenceId;

use super::InputWrite;

/// A costlier request could be overtaken, so it is sent alone.
pub(super) const REQUEST_MAX: usize = 16 * 1024;
/// A costlier batch could be split over Raft entries, of which the first may fail and the second succeed.
pub(super) const BATCH_MAX: usize = 256 * 1024;

/// The encoded writer id, epoch, expected number and lengths of a request.
const REQUEST_HEADER_BYTES_MAX: usize = 64;
/// The encoded numbers and lengths of an atomic write.
const WRITE_HEADER_BYTES_MAX: usize = 32;

/// The cost of a request without atomic writes.
pub(super) fn of_request(persistence_id: &PersistenceId) -> usize {
    REQUEST_HEADER_BYTES_MAX + persistence_id.as_str().len()
}

/// What an atomic write adds to the cost of its request.
pub(super) fn of_write(write: &InputWrite) -> usize {
    let tags: usize = write.events.iter().map(|event| event.tags.len()).sum();
    WRITE_HEADER_BYTES_MAX + write.atomic_write.body().len() + 240 + 16 * write.events.len() + 192 * tags
}
