//! Converts the stored offsets of Pekko and Akka Projections: [numbers], and the timestamps of R2DBC.
//!
//! Invariants
//! - A converted offset is before every event that its projection has not handled, and after all others. Otherwise it is refused.
//! - A projection that may read another source is not changed.

pub mod numbers;
mod progress;
pub mod ranges;
mod timestamps;
mod unrecorded;

use std::fmt::Write;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use cairn_api::Offset;
use cairn_client::{Cairn, SourceInfo, SourceKind};
use cairn_machine::Position;
use serde::Serialize;
use sqlx::PgConnection;

use super::schema::Table;
use crate::exit::{Exit, ExitError};
use ranges::Instance;

/// What a projection reads. The source counts the two separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Subject {
    /// Events.
    Events,
    /// Changes of durable states.
    States,
}

impl Subject {
    /// The kind of its offsets in the JDBC and SQL plugins.
    pub fn numbers(self) -> SourceKind {
        if self == Self::Events { SourceKind::EventNumbers } else { SourceKind::StateNumbers }
    }

    /// The kind of its offsets in R2DBC.
    pub fn times(self) -> SourceKind {
        if self == Self::Events { SourceKind::EventTimes } else { SourceKind::StateTimes }
    }
}

/// Which projections to convert, and what their tables do not tell.
#[derive(Debug)]
pub struct Selection<'a> {
    /// Their names. If it is empty, all that read the migrated journal are converted.
    pub projections: &'a [String],
    /// The only offset table to read.
    pub table: Option<&'a str>,
    /// The keys with which an R2DBC projection runs now.
    pub instances: &'a [Instance],
    /// For how long R2DBC keeps the row of a handled event.
    pub time_window: Option<Duration>,
    /// Whether an offset may be before events that were handled.
    pub allows_repeats: bool,
    /// The id of the plugin's offset serializer.
    pub serializer_id: i32,
}

/// The result of a conversion. The names are a stable interface.
#[derive(Debug, Default, Serialize)]
pub struct Script {
    /// One transaction that replaces the offsets. It changes nothing if it runs again, or if the offsets have moved.
    pub statements: Vec<String>,
    /// The projections that it converts.
    pub converted: Vec<Projection>,
    /// The projections that it does not touch.
    pub left_alone: Vec<Projection>,
}

/// What happens to a projection.
#[derive(Debug, Serialize)]
pub struct Projection {
    /// Its name.
    pub name: String,
    /// The table that has its old offsets.
    pub table: String,
    /// Its keys, or why it is left alone.
    pub detail: String,
}

/// The conversion of the offsets in one database.
pub struct Converter<'a> {
    cairn: &'a Cairn,
    selection: &'a Selection<'a>,
    tables: &'a [Table],
    connection: PgConnection,
    script: Script,
}

impl<'a> Converter<'a> {
    /// `tables` are all those of the database of `connection`.
    pub fn new(cairn: &'a Cairn, selection: &'a Selection<'a>, tables: &'a [Table], connection: PgConnection) -> Self {
        Self { cairn, selection, tables, connection, script: Script::default() }
    }

    /// Converts both kinds of offset. `numbers` is only opened if the database has such offsets.
    ///
    /// # Errors
    /// If there is nothing to convert, or an offset of the migrated journal cannot be converted exactly.
    pub async fn script(mut self, numbers: impl AsyncFnOnce() -> anyhow::Result<numbers::Numbers<'a>>) -> anyhow::Result<Script> {
        self.convert_timestamps().await?;
        let stored = self.stored_numbers().await?;
        if !stored.is_empty() {
            self.convert_numbers(stored, numbers().await?).await?;
        }
        let Script { statements, converted, left_alone } = &mut self.script;
        if let Some(name) = self.selection.projections.iter().find(|name| converted.iter().all(|each| each.name != **name)) {
            if let Some(Projection { detail, .. }) = left_alone.iter().find(|each| each.name == *name) {
                return Err(refused(format!("projection {name:?} cannot be converted: {detail}")));
            }
            let message = format!("this database has no such offset to convert: none of a projection {name:?}; check the name");
            Err(ExitError::new(Exit::NotFound, message))?;
        }
        for (index, Projection { name, table, .. }) in converted.iter().enumerate() {
            if let Some(other) = converted[..index].iter().find(|other| other.name == *name) {
                let message = format!(
                    "projection {name:?} has offsets in {} and in {table}; choose with --offset-table SCHEMA.NAME",
                    other.table
                );
                Err(ExitError::new(Exit::Usage, message))?;
            }
        }
        if converted.is_empty() {
            let mut message =
                "this database has no such offset of a projection to convert; for offsets that are stored elsewhere, \
                               name that database, or pass --offset or --time"
                    .to_owned();
            for Projection { name, detail, .. } in left_alone {
                write!(message, "\nprojection {name:?} is left alone: {detail}")?;
            }
            return Err(ExitError::new(Exit::NotFound, message).into());
        }
        statements.insert(0, "BEGIN;".to_owned());
        statements.push("COMMIT;".to_owned());
        Ok(self.script)
    }

    /// The selected tables of projections that have `column`.
    fn offset_tables(&self, column: &str) -> Vec<&'a Table> {
        let is_selected = |table: &Table| table.is_readable && self.selection.table.is_none_or(|name| table.is_named(name));
        self.tables.iter().filter(|table| table.has("projection_name") && table.has(column) && is_selected(table)).collect()
    }

    fn manifest(&self) -> String {
        format!("'{}:C'", self.selection.serializer_id)
    }
}

impl Projection {
    fn new(name: &str, table: &Table, detail: impl Into<String>) -> Self {
        Self { name: name.to_owned(), table: table.name.clone(), detail: detail.into() }
    }
}

/// The condition for the rows of the selected projections, whose names are the first parameter.
const SELECTED: &str = "(cardinality($1::text[]) = 0 OR projection_name = ANY($1))";

fn refused(message: impl Into<String>) -> anyhow::Error {
    ExitError::new(Exit::Rejected, message).into()
}

/// Refuses a time offset if an event or state that is not later was copied out of order: no row tells whether it was handled.
///
/// # Errors
/// If one of `sources` has such a disorder.
pub fn check_order(sources: &[SourceInfo], kind: SourceKind, time: i64) -> anyhow::Result<()> {
    if sources.iter().any(|info| info.source.kind == kind && info.disorder_from.is_some_and(|from| from <= time)) {
        return Err(refused(
            "the source gained rows before some that were already copied, so this offset could skip them; stop the application, \
             and migrate into an empty cluster",
        ));
    }
    Ok(())
}

/// A string constant of SQL, on one line.
fn literal(text: &str) -> String {
    let is_plain = |character: char| (character == ' ' || character.is_ascii_graphic()) && character != '\\';
    let mut quoted = String::from(if text.chars().all(is_plain) { "'" } else { "E'" });
    for character in text.chars() {
        match character {
            '\'' => quoted.push_str("''"),
            _ if is_plain(character) => quoted.push(character),
            _ => write!(quoted, "\\U{:08X}", u32::from(character)).expect("a string grows"),
        }
    }
    quoted + "'"
}

/// An offset as applications store it.
pub fn text(offset: &Offset) -> String {
    BASE64_STANDARD.encode(offset.to_bytes())
}

/// The `Sequence` of the Akka.NET plugin, which needs one shard: a generation, a hash of the cluster id, and the position.
pub fn akka_net_sequence(offset: &Offset, ancestors: usize) -> Option<u64> {
    let [Position(position)] = offset.positions() else { return None };
    let hash = crc32fast::hash(offset.cluster_id().to_string().as_bytes()) & 0x7ff;
    Some((ancestors as u64 + 1).min(15) << 59 | u64::from(hash) << 48 | position)
}
