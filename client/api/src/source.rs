//! Wire conversions for the sources of migrated events.

use cairn_machine::{Invalid, Source, SourceKind, SourceOffsets, SourcedWrite, Write};

use crate::event::writer_id;
use crate::v1;

impl From<&Source> for v1::OffsetSource {
    fn from(source: &Source) -> Self {
        Self { name: source.name.as_str().to_owned(), kind: source.kind as i32 }
    }
}

/// The name may be empty.
impl TryFrom<v1::OffsetSource> for Source {
    type Error = Invalid;

    fn try_from(wire: v1::OffsetSource) -> Result<Self, Invalid> {
        let kind = SourceKind::ALL.into_iter().find(|kind| *kind as i32 == wire.kind);
        let kind = kind.ok_or(Invalid::Field { field: "source", reason: "its kind is unknown" })?;
        Ok(Self { name: writer_id(wire.name)?, kind })
    }
}

impl TryFrom<v1::SourcedImportRequest> for SourcedWrite {
    type Error = Invalid;

    fn try_from(wire: v1::SourcedImportRequest) -> Result<Self, Invalid> {
        let offsets = SourceOffsets { source: wire.source.unwrap_or_default().try_into()?, offsets: wire.offsets };
        Ok(Self { write: Write::try_from(wire.import.unwrap_or_default())?, offsets })
    }
}
