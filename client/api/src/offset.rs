//! The offset of `Streams.Subscribe`: a position in every shard of one cluster.
//!
//! Clients store offsets, so every later release must read this encoding:
//!
//! | Bytes | Contents |
//! |---|---|
//! | 1 | The version: 2 with a filter, and 1 without |
//! | 16 | The cluster id |
//! | 1 | The shard count |
//! | 1 | The shard that is read next |
//! | 8 | In version 2, the [`OffsetFilter`], big-endian |
//! | 1 to 9 each | The position in each shard, as a protobuf varint |

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::{Buf, BufMut, Bytes};
use cairn_machine::limits::SHARDS_MAX;
use cairn_machine::{Invalid, OffsetFilter, Position, ShardId};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};
use uuid::Uuid;

use crate::v1::{Failure, OffsetAtResponse, Reason, Rewind};

const VERSION_WITHOUT_FILTER: u8 = 1;
const VERSION_WITH_FILTER: u8 = 2;
/// The bytes that both versions begin with.
const HEADER_BYTES: usize = 19;
const FILTER_BYTES: usize = 8;

const MALFORMED: Invalid = Invalid::Field {
    field: "offset",
    reason: "malformed; pass the bytes of an offset that Subscribe returned, or none to read from the start",
};
const UNKNOWN_VERSION: Invalid = Invalid::Field {
    field: "offset",
    reason: "unknown format; pass the bytes of an offset that Subscribe returned, or upgrade if a newer version returned it",
};

/// The point at which a subscription resumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offset {
    cluster_id: Uuid,
    pub(crate) next_shard: ShardId,
    pub(crate) filter: Option<OffsetFilter>,
    pub(crate) positions: Vec<Position>,
}

impl Offset {
    /// The offset after the given position of each shard, in shard order. Position 0 is before the first event. It is valid with
    /// any filter.
    ///
    /// # Panics
    /// If no cluster can have that many shards.
    #[must_use]
    pub fn new(cluster_id: Uuid, positions: Vec<Position>) -> Self {
        assert!(is_shard_count(positions.len()), "no cluster has {} shards", positions.len());
        Self { cluster_id, next_shard: ShardId(0), filter: None, positions }
    }

    /// The cluster that assigned the positions.
    #[must_use]
    pub fn cluster_id(&self) -> Uuid {
        self.cluster_id
    }

    /// The last position that was delivered or skipped in each shard of the cluster, in shard order.
    #[must_use]
    pub fn positions(&self) -> &[Position] {
        &self.positions
    }

    /// The filter of the subscription that returned it. `None` is valid with any filter.
    #[must_use]
    pub fn filter(&self) -> Option<OffsetFilter> {
        self.filter
    }

    /// The shard that is read next. If the offset is inside an atomic write, this is the shard of that write.
    #[must_use]
    pub fn next_shard(&self) -> ShardId {
        self.next_shard
    }

    /// Converts an offset of an ancestor into one of the restored cluster `cluster_id`. `forks` has the last position that both
    /// clusters share in each shard. An offset with another shard count is left for the caller to reject.
    ///
    /// # Errors
    /// `INVALID` with the offset to rewind to, if any position is past its fork.
    pub fn inherit(&self, cluster_id: Uuid, forks: &[Position]) -> Result<Self, Failure> {
        let mut inherited = Self { cluster_id, ..self.clone() };
        inherited.positions.iter_mut().zip(forks).for_each(|(position, fork)| *position = (*position).min(*fork));
        if inherited.positions == self.positions || self.positions.len() != forks.len() {
            return Ok(inherited);
        }
        // The longest offset has 804 characters, and a message 1,024.
        let offset = inherited.to_bytes();
        let message = format!(
            "offset: it is past the point at which this cluster was restored from cluster {}. Undo the effects of the later \
             events and rewind to offset {}",
            self.cluster_id,
            BASE64_STANDARD.encode(&offset)
        );
        Err(Failure { rewind: Some(Box::new(Rewind { offset })), ..Failure::new(Reason::Invalid, message) })
    }

    /// The length of the encoding.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let positions: usize = self.positions.iter().map(|position| encoded_len_varint(position.0)).sum();
        HEADER_BYTES + self.filter.map_or(0, |_| FILTER_BYTES) + positions
    }

    /// Encodes the offset.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(self.encoded_len());
        self.put(&mut bytes);
        bytes.into()
    }

    pub(crate) fn put(&self, out: &mut impl BufMut) {
        out.put_u8(self.filter.map_or(VERSION_WITHOUT_FILTER, |_| VERSION_WITH_FILTER));
        out.put_slice(self.cluster_id.as_bytes());
        // Neither exceeds `SHARDS_MAX`.
        out.put_slice(&[self.positions.len() as u8, self.next_shard.0 as u8]);
        if let Some(filter) = self.filter {
            out.put_u64(filter.to_bits());
        }
        self.positions.iter().for_each(|position| encode_varint(position.0, out));
    }

    /// Decodes an offset.
    ///
    /// # Errors
    /// [`Invalid::Field`] if the bytes are malformed or have an unknown version.
    pub fn from_bytes(mut bytes: &[u8]) -> Result<Self, Invalid> {
        if bytes.first().is_some_and(|version| ![VERSION_WITHOUT_FILTER, VERSION_WITH_FILTER].contains(version)) {
            return Err(UNKNOWN_VERSION);
        }
        let mut header = bytes.split_off(..HEADER_BYTES).ok_or(MALFORMED)?;
        let has_filter = header.get_u8() == VERSION_WITH_FILTER;
        let (cluster_id, shards, next_shard) = (Uuid::from_u128(header.get_u128()), header.get_u8(), header.get_u8());
        if !is_shard_count(shards.into()) || next_shard >= shards {
            return Err(MALFORMED);
        }
        let filter =
            has_filter.then(|| bytes.try_get_u64().ok().and_then(OffsetFilter::from_bits).ok_or(MALFORMED)).transpose()?;
        let position = |_| decode_varint(&mut bytes).ok().filter(|number| i64::try_from(*number).is_ok()).map(Position);
        let positions = (0..shards).map(position).collect::<Option<_>>().filter(|_| bytes.is_empty()).ok_or(MALFORMED)?;
        Ok(Self { cluster_id, next_shard: ShardId(next_shard.into()), filter, positions })
    }
}

impl From<Offset> for OffsetAtResponse {
    fn from(offset: Offset) -> Self {
        Self { offset: offset.to_bytes(), positions: offset.positions.into_iter().map(Position::to_wire).collect() }
    }
}

fn is_shard_count(shards: usize) -> bool {
    shards.is_power_of_two() && shards <= usize::from(SHARDS_MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Slices 256 to 511.
    fn filtered(offset: Offset) -> Offset {
        Offset { filter: OffsetFilter::from_bits(0x401f_f001_0203_0405), ..offset }
    }

    #[test]
    fn encoding_is_stable() {
        let offset = Offset { next_shard: ShardId(1), ..Offset::new(Uuid::from_u128(0xCA1), vec![Position(5), Position(300)]) };
        let bytes = [1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x0c, 0xa1, 2, 1, 5, 0xac, 2];
        assert_eq!(offset.to_bytes(), bytes[..]);
        assert_eq!(Offset::from_bytes(&bytes), Ok(offset.clone()));

        let mut bytes =
            [2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x0c, 0xa1, 2, 1, 0x40, 0x1f, 0xf0, 1, 2, 3, 4, 5, 5, 0xac, 2];
        assert_eq!(filtered(offset.clone()).to_bytes(), bytes[..]);
        assert_eq!(Offset::from_bytes(&bytes), Ok(filtered(offset)));
        bytes[HEADER_BYTES] = 0x80;
        assert_eq!(Offset::from_bytes(&bytes), Err(MALFORMED), "slices 512 to 511");
    }

    #[test]
    fn offsets_of_16_shards_and_likely_ones_of_32_fit_255_characters_of_base64() {
        let bytes = |position, shards| filtered(Offset::new(Uuid::max(), vec![Position(position); shards])).to_bytes().len();
        assert_eq!([bytes(i64::MAX.cast_unsigned(), 16), bytes((1 << 35) - 1, 32)], [171, 187]);
    }

    #[test]
    fn rewinding_keeps_the_filter_and_moves_only_the_shards_that_are_past_their_fork() {
        let offset = |id, positions: [u64; 2]| filtered(Offset::new(Uuid::from_u128(id), positions.map(Position).to_vec()));
        let inherit = |positions| offset(1, positions).inherit(Uuid::from_u128(2), &[Position(5), Position(9)]);
        assert_eq!(inherit([5, 9]), Ok(offset(2, [5, 9])));
        let rewind = inherit([6, 3]).expect_err("is past the fork").rewind.expect("has an offset");
        assert_eq!(Offset::from_bytes(&rewind.offset), Ok(offset(2, [5, 3])));
    }

    #[test]
    fn message_holds_the_largest_offset_to_rewind_to() {
        let positions = |number: i64| vec![Position(number.cast_unsigned()); SHARDS_MAX.into()];
        let refused = filtered(Offset::new(Uuid::max(), positions(i64::MAX))).inherit(Uuid::nil(), &positions(i64::MAX - 1));
        let Failure { message, rewind, .. } = refused.expect_err("is past the fork");
        assert!(message.ends_with(&BASE64_STANDARD.encode(rewind.expect("has an offset").offset)), "{message}");
    }

    proptest! {
        #[test]
        fn only_the_exact_encoding_decodes(
            cluster_id: u128,
            has_filter: bool,
            positions in (0..7_u32).prop_flat_map(|power| prop::collection::vec((0..=i64::MAX, 0..63_u32), 1_usize << power)),
        ) {
            let positions = positions.into_iter().map(|(number, shift)| Position((number >> shift).cast_unsigned()));
            let offset = Offset::new(Uuid::from_u128(cluster_id), positions.collect());
            let offset = if has_filter { filtered(offset) } else { offset };
            let bytes = offset.to_bytes();
            prop_assert_eq!(bytes.len(), offset.encoded_len());
            prop_assert_eq!(Offset::from_bytes(&bytes), Ok(offset));
            prop_assert!((0..bytes.len()).all(|cut| Offset::from_bytes(&bytes[..cut]).is_err()));
            prop_assert!(Offset::from_bytes(&[&bytes[..], &[0]].concat()).is_err());
        }

        #[test]
        fn decoded_offset_names_one_of_its_shards(bytes in prop::collection::vec(0_u8..3, 18..31)) {
            if let Ok(offset) = Offset::from_bytes(&bytes) {
                prop_assert!(usize::from(offset.next_shard().0) < offset.positions().len());
            }
        }
    }
}
