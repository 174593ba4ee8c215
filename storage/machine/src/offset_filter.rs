//! The filter that an offset records. An offset also passes the events that its query left out, so another query would skip them.
//!
//! Offsets are stored, so the bits and the digest never change:
//!
//! | Bits | Contents |
//! |---|---|
//! | 63 to 54 | The first slice |
//! | 53 to 44 | The last slice |
//! | 43 | Whether deleted events are included |
//! | 42 | Whether there is a time bound |
//! | 41 to 0 | The low bits of the XXH3 of the tag, the prefix and the time bounds |

use xxhash_rust::xxh3::xxh3_64;

use crate::origin::TimeRange;
use crate::slice::SLICES;

const FIRST_SLICE_SHIFT: u32 = 54;
const LAST_SLICE_SHIFT: u32 = 44;
const INCLUDES_DELETED: u64 = 1 << 43;
const HAS_TIMES: u64 = 1 << 42;
const DIGEST: u64 = HAS_TIMES - 1;

/// A summary of the filter of the query that returned an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OffsetFilter(u64);

/// Why a query cannot resume from the offset of another.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "offset: it belongs to a filter with {0}, so events could be skipped. Use that filter (its slice range may be narrowed), or \
     start without an offset"
)]
pub struct FilterMismatch(String);

impl OffsetFilter {
    /// Summarizes a filter. `slices` is a valid inclusive range, or `None` for all.
    #[must_use]
    pub fn new(slices: Option<(u16, u16)>, tag: Option<&str>, prefix: &str, times: TimeRange, include_deleted: bool) -> Self {
        let (first, last) = slices.unwrap_or((0, SLICES - 1));
        let tag_length = tag.map_or(-1, |tag| tag.len() as i64);
        let numbers = [times.since.0, times.until.0, tag_length].map(i64::to_le_bytes);
        let digest = xxh3_64(&[numbers.as_flattened(), tag.unwrap_or_default().as_bytes(), prefix.as_bytes()].concat());
        let flag = |is_set, bit| if is_set { bit } else { 0 };
        let flags = flag(include_deleted, INCLUDES_DELETED) | flag(times != TimeRange::ALL, HAS_TIMES);
        Self(u64::from(first) << FIRST_SLICE_SHIFT | u64::from(last) << LAST_SLICE_SHIFT | flags | digest & DIGEST)
    }

    /// The stored form.
    #[must_use]
    pub fn to_bits(self) -> u64 {
        self.0
    }

    /// Reads the stored form. `None` if its slice range is empty.
    #[must_use]
    pub fn from_bits(bits: u64) -> Option<Self> {
        let (first, last) = Self(bits).slices();
        (first <= last).then_some(Self(bits))
    }

    /// Checks that a query with the filter `wanted` can resume from an offset with this one.
    ///
    /// # Errors
    /// If they differ in anything but a narrower slice range.
    pub fn admit(self, wanted: Self) -> Result<(), FilterMismatch> {
        let ((first, last), (wanted_first, wanted_last)) = (self.slices(), wanted.slices());
        let (changed, mut differences) = (self.0 ^ wanted.0, Vec::new());
        if wanted_first < first || wanted_last > last {
            differences.push(format!("slices {first} to {last} instead of {wanted_first} to {wanted_last}"));
        }
        if changed & HAS_TIMES != 0 {
            differences.push("another time range".to_owned());
        } else if changed & DIGEST != 0 {
            let or_times = if self.has_times() { "time range, " } else { "" };
            differences.push(format!("another {or_times}tag or id prefix (entity type)"));
        }
        if changed & INCLUDES_DELETED != 0 {
            differences.push(format!("include_deleted = {}", self.0 & INCLUDES_DELETED != 0));
        }
        if differences.is_empty() { Ok(()) } else { Err(FilterMismatch(differences.join(" and "))) }
    }

    /// Whether the filter has a range of times.
    #[must_use]
    pub fn has_times(self) -> bool {
        self.0 & HAS_TIMES != 0
    }

    fn slices(self) -> (u16, u16) {
        ((self.0 >> FIRST_SLICE_SHIFT) as u16, (self.0 >> LAST_SLICE_SHIFT) as u16 % SLICES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Timestamp;

    #[test]
    fn bits_are_stable() {
        let times = TimeRange::between(Some(Timestamp(7)), None);
        assert_eq!(OffsetFilter::new(Some((256, 511)), Some("red"), "cart|", times, true).to_bits(), 0x401f_fc4c_3bd2_43bc);
        assert_eq!(OffsetFilter::new(None, None, "", TimeRange::ALL, false).to_bits(), 0x003f_f159_2959_5fe4);
    }

    #[test]
    fn text_cannot_move_between_the_tag_and_the_prefix() {
        let filters = [(None, "ab"), (Some(""), "ab"), (Some("a"), "b"), (Some("ab"), "")]
            .map(|(tag, prefix)| OffsetFilter::new(None, tag, prefix, TimeRange::ALL, false));
        for (index, one) in filters.iter().enumerate() {
            assert!(filters[..index].iter().all(|other| one.admit(*other).is_err()));
        }
    }
}
