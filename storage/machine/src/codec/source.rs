//! The encoding of source offsets, in commands and in the shard state.

use super::DecodeError;
use super::wire::{Reader, Sink, bytes_field, option, signed, varint};
use crate::ids::Position;
use crate::source::{MarkSource, OffsetRange, Source, SourceKind, SourceMark, SourceOffsets, SourceState, StoredOffsets};

// Persisted: never reuse a number.
const COPIED_TO: u8 = 0;
const DISORDER_FROM: u8 = 1;
const PIN: u8 = 2;
const SWAPPED: u8 = 3;

fn put_source(sink: &mut impl Sink, source: &Source) {
    bytes_field(sink, source.name.as_bytes());
    sink.put_byte(source.kind as u8);
}

fn source(reader: &mut Reader<'_>) -> Result<Source, DecodeError> {
    let (name, kind) = (reader.writer()?, usize::from(reader.byte()?));
    Ok(Source { name, kind: *SourceKind::ALL.get(kind).ok_or_else(|| reader.malformed())? })
}

/// The count is that of the atomic writes, which precede the offsets.
pub(super) fn put_offsets(sink: &mut impl Sink, offsets: &SourceOffsets) {
    put_source(sink, &offsets.source);
    offsets.offsets.iter().for_each(|offset| signed(sink, *offset));
}

pub(super) fn offsets(reader: &mut Reader<'_>, count: usize) -> Result<SourceOffsets, DecodeError> {
    Ok(SourceOffsets { source: source(reader)?, offsets: (0..count).map(|_| reader.signed()).collect::<Result<_, _>>()? })
}

pub(super) fn put_mark<S: Sink>(sink: &mut S, command: &MarkSource) {
    bytes_field(sink, command.key.as_bytes());
    put_source(sink, &command.source);
    let (kind, offset) = match command.mark {
        SourceMark::CopiedTo(offset) => (COPIED_TO, offset),
        SourceMark::DisorderFrom(offset) => (DISORDER_FROM, offset),
        SourceMark::Swapped(range) => (SWAPPED, range.first),
        SourceMark::Pin { offset, .. } => (PIN, offset),
    };
    sink.put_byte(kind);
    signed(sink, offset);
    if let SourceMark::Pin { position, replaces, .. } = command.mark {
        varint(sink, position.0);
        option(sink, replaces, |sink, replaced| varint(sink, replaced.0));
    } else if let SourceMark::Swapped(range) = command.mark {
        signed(sink, range.last);
    }
}

pub(super) fn mark(reader: &mut Reader<'_>) -> Result<MarkSource, DecodeError> {
    let (key, source) = (reader.persistence_id()?, source(reader)?);
    let mark = match (reader.byte()?, reader.signed()?) {
        (COPIED_TO, offset) => SourceMark::CopiedTo(offset),
        (DISORDER_FROM, offset) => SourceMark::DisorderFrom(offset),
        (SWAPPED, first) => SourceMark::Swapped(OffsetRange { first, last: reader.signed()? }),
        (PIN, offset) => SourceMark::Pin { offset, position: position(reader)?, replaces: reader.option(position)? },
        _ => return Err(reader.malformed()),
    };
    Ok(MarkSource { key, source, mark })
}

pub(crate) fn put_source_state<S: Sink>(sink: &mut S, state: &SourceState) {
    put_source(sink, &state.source);
    option(sink, state.stored, |sink, stored| {
        varint(sink, stored.first_position.0);
        signed(sink, stored.lowest);
        signed(sink, stored.highest);
    });
    option(sink, state.copied_to, signed);
    option(sink, state.disorder_from, signed);
    option(sink, state.swapped, |sink, range| [range.first, range.last].into_iter().for_each(|offset| signed(sink, offset)));
    varint(sink, state.pins.len() as u64);
    for (offset, position) in &state.pins {
        signed(sink, *offset);
        varint(sink, position.0);
    }
}

pub(super) fn source_state(reader: &mut Reader<'_>) -> Result<SourceState, DecodeError> {
    let mut state = SourceState::new(source(reader)?);
    state.stored = reader.option(|reader| {
        Ok(StoredOffsets { first_position: position(reader)?, lowest: reader.signed()?, highest: reader.signed()? })
    })?;
    (state.copied_to, state.disorder_from) = (reader.option(Reader::signed)?, reader.option(Reader::signed)?);
    state.swapped = reader.option(|reader| Ok(OffsetRange { first: reader.signed()?, last: reader.signed()? }))?;
    for _ in 0..reader.count()? {
        let offset = reader.signed()?;
        if state.pins.last_key_value().is_some_and(|(previous, _)| *previous >= offset) {
            return Err(reader.malformed());
        }
        state.pins.insert(offset, position(reader)?);
    }
    Ok(state)
}

fn position(reader: &mut Reader<'_>) -> Result<Position, DecodeError> {
    reader.varint().map(Position)
}
