//! Converts the offsets of the stores that events were migrated from, and records what a conversion needs to know.
//!
//! Every shard has its own state of a source. A fact counts once all shards have it, and a disorder once any has.

use std::collections::BTreeSet;

use cairn_api::Offset;
use cairn_api::v1::convert_offset_response::Result as Conversion;
use cairn_api::v1::unconverted_offset::Cause;
use cairn_api::v1::{self, Failure, Reason};
use cairn_machine::limits::{SOURCE_PINS_MAX, SOURCES_MAX};
use cairn_machine::{
    Command, MarkSource, OffsetRange, PersistenceId, Position, Source, SourceKind, SourceMark, SourceState, Timestamp,
};
use futures::future::{join_all, try_join_all};
use tokio::time::Instant;

use super::catch_up;
use crate::audit::{Author, time_text};
use crate::core::Core;
use crate::error::rpc_error;
use crate::network::proto::RecordResponse;

const PIN_REMEDY: &str = "if you know its position, record that with `cairn migrate offsets --offset N --record-position P`";

/// The sources of each shard.
struct Sources(Vec<Vec<SourceState>>);

impl Sources {
    async fn read(core: &Core, deadline: Instant) -> Result<Self, Failure> {
        catch_up(core, deadline).await?;
        Ok(Self(core.shards.iter().map(|shard| shard.store().sources()).collect()))
    }

    fn all(&self) -> BTreeSet<&Source> {
        self.0.iter().flatten().map(|state| &state.source).collect()
    }

    /// One for each shard.
    fn states(&self, source: &Source) -> impl Iterator<Item = Option<&SourceState>> {
        self.0.iter().map(move |states| states.iter().find(|state| state.source == *source))
    }

    /// One for each shard.
    fn pins(&self, source: &Source, offset: i64) -> impl Iterator<Item = Option<Position>> {
        self.states(source).map(move |state| state?.pins.get(&offset).copied())
    }

    fn info(&self, source: &Source) -> v1::SourceInfo {
        let states = || self.states(source).flatten();
        let pinned = states().take(1).flat_map(|state| state.pins.keys().copied());
        v1::SourceInfo {
            source: Some(source.into()),
            lowest: states().filter_map(|state| Some(state.stored?.lowest)).min(),
            highest: states().filter_map(|state| Some(state.stored?.highest)).max(),
            copied_to: self.states(source).map(|state| state?.copied_to).min().flatten(),
            disorder_from: states().filter_map(|state| state.disorder_from).min(),
            pinned: pinned.filter(|offset| self.pins(source, *offset).all(|pin| pin.is_some())).collect(),
        }
    }

    /// Whether a shard had events before those of its first source. They may have been migrated without their offsets.
    fn has_earlier_events(&self) -> bool {
        let first = |states: &[SourceState]| states.iter().filter_map(|state| Some(state.stored?.first_position)).min();
        self.0.iter().any(|states| first(states) > Some(Position(1)))
    }

    /// The source that a request means.
    fn select(&self, wanted: &Source, offset: i64) -> Result<&Source, (Cause, String)> {
        let of_kind = Vec::from_iter(self.all().into_iter().filter(|source| source.kind == wanted.kind));
        let names = || Vec::from_iter(of_kind.iter().take(4).map(|source| format!("{:?}", source.name.as_str()))).join(", ");
        let names = || if of_kind.len() > 4 { format!("{} and {} more", names(), of_kind.len() - 4) } else { names() };
        match of_kind[..] {
            [] => Err((Cause::UnknownSource, format!("no migration has stored such offsets in this cluster; {PIN_REMEDY}"))),
            _ if !wanted.name.is_empty() => of_kind.iter().copied().find(|source| *source == wanted).ok_or_else(|| {
                (Cause::UnknownSource, format!("the cluster has no source {:?}; name one of {}", wanted.name.as_str(), names()))
            }),
            [only] if !self.has_earlier_events() || self.pins(only, offset).all(|pin| pin.is_some()) => Ok(only),
            [_] => Err((
                Cause::Ambiguous,
                format!("it may be of the source {}, or of events that the cluster had before; name the source", names()),
            )),
            _ => Err((Cause::Ambiguous, format!("it may be of any of the sources {}; name the source", names()))),
        }
    }

    /// Checks that the mapped offsets give an exact result.
    fn check_is_mapped(&self, source: &Source, offset: i64) -> Result<(), (Cause, String)> {
        let (info, name, text) = (self.info(source), source.name.as_str(), |offset| text(source, offset));
        Err(match (info.disorder_from, info.copied_to) {
            (Some(late), _) if late <= offset => (
                Cause::Disorder,
                format!(
                    "the row of {name:?} at {} came after later ones, so no position divides the events at this offset; rebuild the \
                     projection, or migrate into an empty cluster",
                    text(late)
                ),
            ),
            (_, Some(copied_to)) if offset <= copied_to => return Ok(()),
            (_, Some(copied_to)) => (
                Cause::BeyondLast,
                format!(
                    "{name:?} has been copied only up to {}; check that the offset is of this source, and run the migration again",
                    text(copied_to)
                ),
            ),
            _ if info.highest.is_some() => {
                (Cause::BeyondLast, format!("the migration of {name:?} has not finished; run it again"))
            }
            _ => (Cause::NotRecorded, format!("the events of {name:?} were stored without their offsets; {PIN_REMEDY}")),
        })
    }

    fn check_is_not_swapped(&self, source: &Source, offset: i64) -> Result<(), (Cause, String)> {
        let swapped = self.states(source).filter_map(|state| state?.swapped).reduce(OffsetRange::join);
        let Some(OffsetRange { last, .. }) = swapped.filter(|range| (range.first..=range.last).contains(&offset)) else {
            return Ok(());
        };
        let message = format!(
            "the source has put events before earlier ones of the same id, so an event might come again; let the projection get \
             past {last} with the old plugin, or check the offset with `cairn migrate offsets DATABASE_URL --offset {offset} --record`"
        );
        Err((Cause::Swapped, message))
    }

    /// The position in each shard, or why there is none. `is_checked` tells that the offset is not between swapped events.
    async fn positions(
        &self,
        core: &Core,
        source: &Source,
        offset: i64,
        is_checked: bool,
    ) -> Result<Result<Vec<Position>, (Cause, String)>, Failure> {
        if let Some(pinned) = self.pins(source, offset).collect() {
            return Ok(Ok(pinned));
        }
        let ordered = if is_checked { Ok(()) } else { self.check_is_not_swapped(source, offset) };
        if let Err(refusal) = self.check_is_mapped(source, offset).and(ordered) {
            return Ok(Err(refusal));
        }
        let found = try_join_all(core.shards.iter().map(|shard| shard.store().position_of_offset(source, offset))).await;
        found.map(Ok).map_err(|error| rpc_error::from_store_error(&error))
    }
}

fn text(source: &Source, offset: i64) -> String {
    match source.kind {
        SourceKind::EventNumbers | SourceKind::StateNumbers => offset.to_string(),
        SourceKind::EventTimes | SourceKind::StateTimes => time_text(Timestamp(offset)),
    }
}

pub(crate) async fn list(core: &Core, deadline: Instant) -> Result<v1::ListSourcesResponse, Failure> {
    let sources = Sources::read(core, deadline).await?;
    Ok(v1::ListSourcesResponse { sources: sources.all().into_iter().map(|source| sources.info(source)).collect() })
}

pub(crate) async fn convert(core: &Core, request: v1::ConvertOffsetRequest, deadline: Instant) -> Result<Conversion, Failure> {
    let (wanted, offset) = (Source::try_from(request.source.unwrap_or_default())?, request.source_offset);
    let sources = Sources::read(core, deadline).await?;
    let converted = match sources.select(&wanted, offset) {
        Ok(source) => sources.positions(core, source, offset, request.is_checked).await?.map(|positions| (source, positions)),
        Err(refusal) => Err(refusal),
    };
    Ok(match converted {
        Ok((source, positions)) => Conversion::Exact(v1::ConvertedOffset {
            source: Some(source.into()),
            positions: positions.iter().map(|position| position.0.cast_signed()).collect(),
            offset: Offset::new(core.identity.cluster_id, positions).to_bytes(),
        }),
        Err((cause, why)) => Conversion::Refused(v1::UnconvertedOffset {
            cause: cause.into(),
            message: format!("offset {} cannot be converted: {why}", text(&wanted, offset)),
        }),
    })
}

pub(crate) async fn mark(core: &Core, request: v1::MarkSourceRequest, deadline: Instant) -> Result<(), Failure> {
    let mark = match request.mark.ok_or_else(|| Failure::new(Reason::Invalid, "mark: missing or unknown to this node"))? {
        v1::mark_source_request::Mark::CopiedTo(offset) => SourceMark::CopiedTo(offset),
        v1::mark_source_request::Mark::DisorderFrom(offset) => SourceMark::DisorderFrom(offset),
        v1::mark_source_request::Mark::Swapped(v1::OffsetRange { first, last }) => {
            SourceMark::Swapped(OffsetRange { first, last })
        }
    };
    mark_shards(core, &request.source.unwrap_or_default().try_into()?, std::iter::repeat(mark), deadline).await
}

pub(crate) async fn pin(core: &Core, request: v1::PinOffsetRequest, author: &Author, deadline: Instant) -> Result<(), Failure> {
    let (source, offset) = (Source::try_from(request.source.unwrap_or_default())?, request.source_offset);
    source.check()?;
    let to = Offset::from_bytes(&request.offset)?;
    if to.cluster_id() != core.identity.cluster_id || to.positions().len() != core.shards.len() {
        return Err(Failure::new(Reason::Invalid, "offset: it is not of this cluster, with a position for each shard"));
    }
    let sources = Sources::read(core, deadline).await?;
    if let Some((shard, position)) = core.shards.iter().zip(to.positions()).find(|(shard, to)| shard.newest_position() < **to) {
        let message = format!("position {position} is past the end of shard {}, which is {}", shard.id, shard.newest_position());
        return Err(Failure::new(Reason::Invalid, message));
    }
    let numbers = |positions: &[Position]| Vec::from_iter(positions.iter().map(ToString::to_string)).join(",");
    let detail = format!("offset {} of {:?}", text(&source, offset), source.name.as_str());
    if let Ok(present) = sources.positions(core, &source, offset, false).await?
        && present != to.positions()
        && !request.replace
    {
        let message = format!("{detail} already converts to position {}; replace that only if it is wrong", numbers(&present));
        return Err(Failure::new(Reason::Unsafe, message));
    }
    let pins = to.positions().iter().zip(sources.pins(&source, offset));
    let pins = Vec::from_iter(pins.map(|(&position, replaces)| SourceMark::Pin { offset, position, replaces }));
    let outcome = mark_shards(core, &source, pins, deadline).await;
    let detail = format!("{detail} is position {}", numbers(to.positions()));
    author.record_outcome(core, "migrate offsets", "", &detail, outcome.as_ref().err()).await;
    outcome
}

/// Sends each shard its mark.
async fn mark_shards(
    core: &Core,
    source: &Source,
    marks: impl IntoIterator<Item = SourceMark>,
    deadline: Instant,
) -> Result<(), Failure> {
    let commands = Vec::from_iter(core.shards.iter().zip(marks).map(|(shard, mark)| {
        let mut keys = (0_u32..).filter_map(|number| PersistenceId::new(number.to_string()).ok());
        let key = keys.find(|key| core.shard_of(key).id == shard.id).expect("every slice has numbers");
        Command::MarkSource(Box::new(MarkSource { key, source: source.clone(), mark }))
    }));
    let outcomes = join_all(commands.into_iter().map(|mark| core.execute_with_retries::<RecordResponse>(mark, deadline))).await;
    let may_be_applied = outcomes.iter().any(|outcome| !outcome.as_ref().is_err_and(|failure| failure.reason().is_not_applied()));
    let Some(failure) = outcomes.into_iter().find_map(Result::err) else { return Ok(()) };
    Err(match failure.reason() {
        Reason::TooMany => Failure::new(
            Reason::Unsafe,
            format!("a cluster holds at most {SOURCES_MAX} sources, each with at most {SOURCE_PINS_MAX} recorded positions"),
        ),
        Reason::Conflict => Failure::new(Reason::Unsafe, "another position was recorded for this offset at the same time"),
        _ if may_be_applied => Failure::unknown(format!("only some shards may have recorded it: {}", failure.message)),
        _ => failure,
    })
}
