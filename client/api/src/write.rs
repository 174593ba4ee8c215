//! Wire conversions for journal commands: write, import, claim and delete-to.

use bytes::Bytes;
use cairn_machine::limits::{ATOMIC_WRITE_BYTES_MAX, ATOMIC_WRITE_EVENTS_MAX, WRITE_ATOMIC_WRITES_MAX};
use cairn_machine::{
    AtomicWrite, AtomicWrites, Bodies, Claim, DeleteMarks, DeleteTo, Invalid, Origin, SequenceNumber, Timestamp, Write,
    check_size,
};

use crate::event::{persistence_id, writer_id};
use crate::number::{epoch, sequence_number, signed};
use crate::v1::{self, pipeline_request::request};
use crate::wire::event::{EventDecoder, atomic_write_len};
use crate::wire::pipeline::PipelinedWrite;

/// Upper bound on how much an atomic write grows when Cairn's client re-encodes it. An event of at least 2 bytes gains 2 for an
/// omitted payload, and a negative serializer id encoded in 6 bytes gains 5.
const GROWTH_MAX: usize = 2;

impl TryFrom<v1::WriteRequest> for Write {
    type Error = Invalid;

    fn try_from(wire: v1::WriteRequest) -> Result<Self, Invalid> {
        // Check before the atomic writes are encoded.
        check_count(wire.atomic_writes.len())?;
        PipelinedWrite::from(wire).try_into()
    }
}

impl TryFrom<PipelinedWrite> for Write {
    type Error = Invalid;

    fn try_from(wire: PipelinedWrite) -> Result<Self, Invalid> {
        WriteDecoder::default().decode(wire)
    }
}

impl TryFrom<v1::ImportRequest> for Write {
    type Error = Invalid;

    fn try_from(wire: v1::ImportRequest) -> Result<Self, Invalid> {
        WriteDecoder::default().decode_import(wire)
    }
}

impl TryFrom<v1::Origin> for Origin {
    type Error = Invalid;

    fn try_from(wire: v1::Origin) -> Result<Self, Invalid> {
        Ok(Self { timestamp: wire.timestamp_micros.map(Timestamp), writer: wire.writer_id.map(writer_id).transpose()? })
    }
}

impl From<&Origin> for v1::Origin {
    fn from(origin: &Origin) -> Self {
        let writer_id = origin.writer.as_ref().map(|writer| writer.as_str().to_owned());
        Self { timestamp_micros: origin.timestamp.map(|time| time.0), writer_id }
    }
}

/// Converts the writes of one message, with shared scratch memory. It keeps that message alive.
#[derive(Debug, Default)]
pub struct WriteDecoder {
    events: EventDecoder,
    bodies: Bodies,
}

impl WriteDecoder {
    /// A decoder for the writes of `message`. Their bodies share memory, so none should be kept for long.
    #[must_use]
    pub fn of(message: &v1::PipelineRequest) -> Self {
        let bytes = message.requests.iter().map(|request| match &request.kind {
            Some(request::Kind::Write(write)) => write.atomic_writes.iter().map(Bytes::len).sum(),
            _ => 0,
        });
        Self { events: EventDecoder::default(), bodies: Bodies::expecting(bytes.sum()) }
    }

    /// Validates a write and encodes its events for the log.
    ///
    /// # Errors
    /// [`Invalid`] describes the violation.
    pub fn decode(&mut self, wire: PipelinedWrite) -> Result<Write, Invalid> {
        self.decode_with(wire, None)
    }

    /// Like [`Self::decode`], for a write with origins or delete marks.
    ///
    /// # Errors
    /// [`Invalid`] describes the violation.
    pub fn decode_import(&mut self, wire: v1::ImportRequest) -> Result<Write, Invalid> {
        let origins = wire.origins.into_iter().map(Origin::try_from).collect::<Result<Vec<_>, _>>()?;
        let deleted_to = sequence_number("deleted_to", wire.deleted_to)?;
        let removed_to = sequence_number("removed_to", wire.removed_to)?;
        let skipped = match (wire.skipped, &wire.skipped_events[..]) {
            (skipped, []) => sequence_number("skipped", skipped)?,
            (-1, _) => SequenceNumber(0),
            _ => return Err(Invalid::Field { field: "skipped", reason: "must be -1 if `skipped_events` is set" }),
        };
        check_size("skipped events of a write", wire.skipped_events.len(), ATOMIC_WRITE_EVENTS_MAX)?;
        let skipped_events = wire.skipped_events.iter().map(|number| sequence_number("skipped_events", *number));
        let marks = DeleteMarks { deleted_to, removed_to, skipped, skipped_events: skipped_events.collect::<Result<_, _>>()? };
        let marks = (marks != DeleteMarks::default()).then(|| Box::new(marks));
        let origins = (marks.is_none() || !origins.is_empty()).then_some(&origins[..]);
        Ok(Write { marks, ..self.decode_with(wire.write.unwrap_or_default(), origins)? })
    }

    fn decode_with(&mut self, wire: PipelinedWrite, mut origins: Option<&[Origin]>) -> Result<Write, Invalid> {
        check_count(wire.atomic_writes.len())?;
        let persistence_id = persistence_id(wire.persistence_id)?;
        let writer = writer_id(wire.writer_id)?;
        let epoch = wire.epoch.map(|number| epoch("epoch", number)).transpose()?;
        let after = wire.after.map(|after| sequence_number("after", after)).transpose()?;
        let mut atomic_writes = AtomicWrites::with_capacity(wire.atomic_writes.len());
        let mut last = SequenceNumber(0);
        for wire in &wire.atomic_writes {
            check_bytes(wire.len())?;
            let events = self.events.decode(wire)?;
            // Also limit the size in the client's encoding, which is larger than the stored one, so that any accepted write can
            // be exported and imported again.
            if wire.len() > ATOMIC_WRITE_BYTES_MAX / GROWTH_MAX {
                check_bytes(atomic_write_len(events))?;
            }
            let of_events =
                origins.as_mut().map(|rest| rest.split_off(..events.len()).ok_or(Invalid::ORIGIN_COUNT)).transpose()?;
            let atomic_write = AtomicWrite::with_origins(events, of_events.unwrap_or_default(), &mut self.bodies)?;
            if atomic_write.first() <= last {
                let found = atomic_write.first().to_wire();
                return Err(Invalid::SequenceNumber {
                    found,
                    reason: "sequence numbers must increase strictly across the atomic writes of a request",
                });
            }
            last = atomic_write.last();
            atomic_writes.push(atomic_write);
        }
        if origins.is_some_and(|rest| !rest.is_empty()) {
            return Err(Invalid::ORIGIN_COUNT);
        }
        Ok(Write { persistence_id, writer, epoch, after, atomic_writes, marks: None })
    }
}

fn check_count(atomic_writes: usize) -> Result<(), Invalid> {
    check_size("atomic writes of a write", atomic_writes, WRITE_ATOMIC_WRITES_MAX)
}

fn check_bytes(bytes: usize) -> Result<(), Invalid> {
    check_size("bytes of an atomic write", bytes, ATOMIC_WRITE_BYTES_MAX)
}

impl TryFrom<v1::ClaimRequest> for Claim {
    type Error = Invalid;

    fn try_from(wire: v1::ClaimRequest) -> Result<Self, Invalid> {
        let claim = Self {
            persistence_id: persistence_id(wire.persistence_id)?,
            writer: writer_id(wire.writer_id)?,
            epoch_read: epoch("epoch_read", wire.epoch_read)?,
        };
        if claim.writer.as_bytes().is_empty() {
            return Err(Invalid::Field { field: "writer_id", reason: "must not be empty in a claim" });
        }
        Ok(claim)
    }
}

impl From<Claim> for v1::ClaimRequest {
    fn from(claim: Claim) -> Self {
        Self {
            persistence_id: claim.persistence_id.as_str().to_owned(),
            writer_id: claim.writer.as_str().to_owned(),
            epoch_read: signed(claim.epoch_read.0),
        }
    }
}

impl TryFrom<v1::DeleteToRequest> for DeleteTo {
    type Error = Invalid;

    fn try_from(wire: v1::DeleteToRequest) -> Result<Self, Invalid> {
        Ok(Self {
            persistence_id: persistence_id(wire.persistence_id)?,
            to: sequence_number("to", wire.to)?,
            permanent: wire.permanent,
            revisions_read: wire.revisions,
            writer: writer_id(wire.writer_id)?,
            epoch: wire.epoch.map(|number| epoch("epoch", number)).transpose()?,
        })
    }
}

impl From<DeleteTo> for v1::DeleteToRequest {
    fn from(delete: DeleteTo) -> Self {
        Self {
            persistence_id: delete.persistence_id.as_str().to_owned(),
            to: delete.to.to_wire(),
            permanent: delete.permanent,
            revisions: delete.revisions_read,
            writer_id: delete.writer.as_str().to_owned(),
            epoch: delete.epoch.map(|epoch| signed(epoch.0)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::event::take_events;

    #[test]
    fn decoder_carries_nothing_from_one_write_into_the_next() {
        let payload = |text: &'static str| v1::Payload { serializer_id: 3, manifest: text.to_owned(), data: text.into() };
        let bare = |sequence_number| v1::Event { sequence_number, ..v1::Event::default() };
        let full = |sequence_number, tags: &[&str]| v1::Event {
            sequence_number,
            payload: Some(payload("payload")),
            adapter_manifest: "adapter".to_owned(),
            metadata: Some(payload("metadata")),
            tags: tags.iter().map(ToString::to_string).collect(),
        };
        let writes = [
            vec![full(1, &["long tag", "b"]), full(2, &["c"])],
            vec![full(3, &["d"]), bare(4), bare(5)],
            vec![bare(6)],
            vec![bare(0)],
            vec![full(7, &["e", ""])],
            vec![],
        ];
        let writes = writes.map(|events| {
            let atomic_writes = vec![v1::AtomicWrite { events }];
            PipelinedWrite::from(v1::WriteRequest { persistence_id: "a".to_owned(), atomic_writes, ..Default::default() })
        });
        let pairs = writes.iter().flat_map(|one| writes.iter().flat_map(move |other| [one, other]));
        // Enough for several blocks of bodies.
        let writes: Vec<_> = pairs.cycle().take(1_000).cloned().collect();
        let request = |write| v1::pipeline_request::Request { request_id: 0, kind: Some(request::Kind::Write(write)) };
        let mut decoder = WriteDecoder::of(&v1::PipelineRequest { requests: writes.iter().cloned().map(request).collect() });
        let decoded: Vec<_> = writes.iter().map(|write| decoder.decode(write.clone())).collect();
        assert_eq!(decoded, writes.into_iter().map(Write::try_from).collect::<Vec<_>>());
    }

    #[test]
    fn worst_case_reencoding_stays_within_growth_max() {
        let empty: &[u8] = b"\x0a\x00";
        let with_a_short_negative_id: &[u8] = b"\x0a\x08\x22\x06\x08\xff\xff\xff\xff\x0f";
        for wire in [empty, with_a_short_negative_id] {
            let sent = atomic_write_len(&take_events(&Bytes::from_static(wire)).expect("an event"));
            assert!(sent > wire.len() && sent <= wire.len() * GROWTH_MAX, "{wire:?}: {sent}");
        }
    }
}
