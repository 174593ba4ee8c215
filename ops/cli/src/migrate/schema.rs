//! Recognizes the tables of the persistence plugins by their columns, and describes each as a query with common columns.
//!
//! - **Events and durable states**: `id`, `number`, `key` (the source's order), `deleted`, `time` (microseconds), `writer`,
//!   `serializer`, `manifest`, `payload`, `adapter`, the three `meta_` columns and `tags`.
//! - **Markers**, which keep the highest number of an emptied journal: `id`, `number`.
//! - **Snapshots**: `id`, `number`, `time` (milliseconds), `serializer`, `manifest`, `payload` and the three `meta_` columns.

use std::collections::HashMap;

use serde::Serialize;
use sqlx::PgConnection;
use sqlx::postgres::types::Oid;

use super::tables::{Chosen, Other, TableNames};
use crate::exit::ExitError;

/// The .NET ticks at the start of 1970.
const EPOCH_TICKS: i64 = 621_355_968_000_000_000;
const METADATA: &str = "meta_ser_id::int4 AS meta_serializer, meta_ser_manifest::text AS meta_manifest, meta_payload";
const NO_METADATA: &str = "NULL::int4 AS meta_serializer, NULL::text AS meta_manifest, NULL::bytea AS meta_payload";
/// The lists that certainly have Akka.NET's default separator: words that it encloses and separates, or a single bare word.
const PLAIN_TAGS: &str = "^(;([^;]*[^[:punct:][:space:]][^;]*;)+|[^[:punct:][:space:]]*)$";
const MICROS_OF_TIMESTAMP: &str = "(extract(epoch FROM db_timestamp)::numeric * 1000000)::int8";

/// The plugin that wrote the tables. The names are a stable interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Layout {
    /// The JDBC plugin of Pekko or Akka.
    Jdbc,
    /// The R2DBC plugin of Pekko or Akka.
    R2dbc,
    /// Akka.Persistence.Sql with `table-mapping = default`.
    AkkaNetDefault,
    /// Akka.Persistence.Sql with `table-mapping = postgresql`.
    AkkaNetPostgresql,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Journal,
    Tags,
    Snapshots,
    States,
    Metadata,
}

impl Role {
    pub(super) const ALL: [Self; 5] = [Self::Journal, Self::Tags, Self::Snapshots, Self::States, Self::Metadata];
}

impl Layout {
    /// The layout in which `table` has this role.
    pub(super) fn of(role: Role, table: &Table) -> Option<Self> {
        [Self::Jdbc, Self::R2dbc, Self::AkkaNetDefault, Self::AkkaNetPostgresql]
            .into_iter()
            .find(|layout| layout.fits(role, table))
    }

    pub(super) fn is_akka_net(self) -> bool {
        matches!(self, Self::AkkaNetDefault | Self::AkkaNetPostgresql)
    }

    /// The columns that a table has besides `persistence_id`.
    fn columns(self, role: Role) -> Option<&'static str> {
        Some(match (self, role) {
            (Self::Jdbc, Role::Journal) => "ordering sequence_number deleted write_timestamp event_payload",
            (Self::Jdbc, Role::Tags) => "event_id tag",
            (Self::Jdbc, Role::Snapshots) => "sequence_number created snapshot_ser_id snapshot_payload",
            (Self::Jdbc, Role::States) => "global_offset revision state_serial_id state_payload",
            (Self::R2dbc, Role::Journal) => "seq_nr db_timestamp deleted event_payload",
            (Self::R2dbc, Role::Snapshots) => "seq_nr write_timestamp ser_id snapshot",
            (Self::R2dbc, Role::States) => "revision db_timestamp state_ser_id state_payload",
            (Self::AkkaNetDefault, Role::Journal) => "ordering sequence_number deleted created message identifier",
            (Self::AkkaNetDefault, Role::Snapshots) => "sequence_number created snapshot serializer_id",
            (Self::AkkaNetDefault, Role::Metadata) => "sequence_number",
            (Self::AkkaNetPostgresql, Role::Journal) => "ordering sequence_nr is_deleted created_at payload serializer_id",
            (Self::AkkaNetPostgresql, Role::Snapshots) => "sequence_nr created_at payload serializer_id",
            (Self::AkkaNetPostgresql, Role::Metadata) => "sequence_nr",
            (Self::AkkaNetDefault | Self::AkkaNetPostgresql, Role::Tags) => "ordering_id tag",
            _ => return None,
        })
    }

    pub(super) fn fits(self, role: Role, table: &Table) -> bool {
        let Some(columns) = self.columns(role) else { return false };
        let has_all = |columns: &str| columns.split(' ').all(|column| table.has(column));
        match role {
            Role::Tags if self == Self::Jdbc => {
                table.columns.len() <= 4 && (has_all(columns) || has_all("persistence_id sequence_number tag"))
            }
            Role::Metadata => table.columns.len() == 2 && table.has("persistence_id") && has_all(columns),
            Role::Snapshots => !table.has("ordering") && table.has("persistence_id") && has_all(columns),
            _ => table.has("persistence_id") && has_all(columns),
        }
    }
}

/// A table of the database.
#[derive(Clone, Debug)]
pub struct Table {
    /// Its object id.
    pub oid: Oid,
    /// Its schema and name, quoted for SQL.
    pub name: String,
    /// Whether the user may read all its rows.
    pub is_readable: bool,
    pub(super) schema: String,
    pub(super) short_name: String,
    /// The type of each column.
    pub(super) columns: HashMap<String, String>,
}

impl PartialEq for Table {
    fn eq(&self, other: &Self) -> bool {
        self.oid == other.oid
    }
}

impl Table {
    /// Lists all tables.
    pub async fn all(connection: &mut PgConnection) -> sqlx::Result<Vec<Self>> {
        let query = "SELECT c.oid, format('%I.%I', nspname, relname), nspname::text, relname::text,
                has_schema_privilege(n.oid, 'USAGE') AND has_any_column_privilege(c.oid, 'SELECT') AND NOT row_security_active(c.oid),
                array_agg(attname::text), array_agg(format_type(atttypid, NULL))
            FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace JOIN pg_attribute ON attrelid = c.oid
            WHERE relkind IN ('r', 'p') AND NOT relispartition AND relpersistence <> 't' AND attnum > 0 AND NOT attisdropped
                AND nspname NOT IN ('pg_catalog', 'information_schema')
            GROUP BY 1, 2, 3, 4, 5 ORDER BY 2";
        let rows: Vec<(_, _, _, _, _, Vec<String>, Vec<String>)> = sqlx::query_as(query).fetch_all(connection).await?;
        let table = |(oid, name, schema, short_name, is_readable, columns, types)| Self {
            is_readable,
            oid,
            name,
            schema,
            short_name,
            columns: std::iter::zip(columns, types).collect(),
        };
        Ok(rows.into_iter().map(table).collect())
    }

    /// Whether it has this column.
    pub fn has(&self, column: &str) -> bool {
        self.columns.contains_key(column)
    }

    /// Whether it is in the schema of `other`.
    pub fn is_beside(&self, other: &Self) -> bool {
        self.schema == other.schema
    }

    pub(super) fn is_named(&self, name: &str) -> bool {
        name == self.name || name == self.short_name || name.split_once('.') == Some((&self.schema, &self.short_name))
    }

    /// `column` if the table has it, and otherwise a null of type `kind`.
    fn optional(&self, column: &str, kind: &str) -> String {
        format!("{}::{kind}", if self.has(column) { column } else { "NULL" })
    }

    /// The bytes of a payload column. Only the R2DBC plugins read a JSON column as its text.
    fn bytes(&self, column: &str, layout: Layout) -> Result<String, ExitError> {
        match &*self.columns[column] {
            "bytea" => Ok(column.to_owned()),
            "json" | "jsonb" if layout == Layout::R2dbc => Ok(format!("convert_to({column}::text, 'UTF8')")),
            kind => Err(ExitError::input(format!("{}.{column} has type {kind}; convert it to bytea", self.name))),
        }
    }
}

/// The tables of one plugin.
pub struct Schema {
    /// Their layout.
    pub layout: Layout,
    /// All of them, the journal first.
    pub tables: Vec<Table>,
    /// The query for events.
    pub events: String,
    /// The query for durable states.
    pub states: String,
    /// The query for markers.
    pub markers: String,
    /// The query for snapshots.
    pub snapshots: String,
    /// The query for the number of events whose tags may have another separator, and an example. It has no row if there are none.
    pub doubtful_tags: Option<String>,
    /// The tables that resemble persistence data, and are not copied.
    pub others: Vec<Other>,
}

impl Schema {
    /// Finds the tables among `all`.
    ///
    /// # Errors
    /// If there is no known layout, or `names` leaves a choice.
    pub fn find(all: &[Table], names: &TableNames) -> Result<Self, ExitError> {
        let chosen = Chosen::among(all, names)?;
        let (layout, separator) = (chosen.layout, names.tag_separator.as_deref());
        let events = union(&chosen.journal, |table| events(layout, table, chosen.tags, separator))?.expect("there is a journal");
        let none = || format!("SELECT * FROM ({events}) e WHERE false");
        let marked = if layout == Layout::R2dbc { &chosen.journal } else { chosen.metadata.as_slice() };
        Ok(Self {
            layout,
            tables: chosen.tables().into_iter().cloned().collect(),
            markers: union(marked, |table| Ok(markers(table)))?.unwrap_or_else(none),
            snapshots: union(&chosen.snapshots, snapshots)?.unwrap_or_else(none),
            states: union(&chosen.states, |table| states(layout, table))?.unwrap_or_else(none),
            doubtful_tags: (layout != Layout::R2dbc && chosen.journal[0].has("tags"))
                .then(|| doubtful_tags(chosen.journal[0], separator)),
            others: chosen.others,
            events,
        })
    }
}

fn union(tables: &[&Table], query: impl Fn(&Table) -> Result<String, ExitError>) -> Result<Option<String>, ExitError> {
    let queries = tables.iter().map(|table| query(table)).collect::<Result<Vec<_>, _>>()?;
    Ok((!queries.is_empty()).then(|| queries.join(" UNION ALL ")))
}

/// Quotes text for SQL, whatever `standard_conforming_strings` is.
fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''"))
}

fn doubtful_tags(journal: &Table, separator: Option<&str>) -> String {
    let is_doubtful = match separator {
        None => format!("tags::text !~ '{PLAIN_TAGS}'"),
        // Another character encloses the list.
        Some(separator) => {
            format!("strpos(tags::text, {}) = 0 AND tags::text ~ {}", literal(separator), literal(r"^([[:punct:]]).+\1$"))
        }
    };
    format!("SELECT count(*), min(tags::text) FROM {} WHERE {is_doubtful} HAVING count(*) > 0", journal.name)
}

/// `table` is the journal of R2DBC, or the metadata of Akka.NET.
fn markers(table: &Table) -> String {
    let number = ["seq_nr", "sequence_nr"].into_iter().find(|column| table.has(column)).unwrap_or("sequence_number");
    let filter = if table.has("deleted") { " WHERE deleted" } else { "" };
    format!("SELECT persistence_id::text AS id, {number} AS number FROM {}{filter}", table.name)
}

fn events(layout: Layout, table: &Table, tag_table: Option<&Table>, separator: Option<&str>) -> Result<String, ExitError> {
    let (mut tags, mut joins) = (vec!["'{}'::text[]".to_owned()], String::new());
    // A join, because a tag table may lack an index for one of its keys. A converted JDBC table has rows with either key.
    let keys: [(&str, &str, &str); 3] = [
        ("event_id", "event_id AS a", "a = ordering"),
        ("ordering_id", "ordering_id AS a", "a = ordering"),
        ("sequence_number", "persistence_id AS b, sequence_number AS c", "b = persistence_id AND c = sequence_number"),
    ];
    for (column, key, condition) in keys {
        if let Some(Table { name, .. }) = tag_table.filter(|table| table.has(column)) {
            let groups = if column == "sequence_number" { "2, 3" } else { "2" };
            let grouped = format!("SELECT array_agg(tag::text) AS found, {key} FROM {name} GROUP BY {groups}");
            joins += &format!(" LEFT JOIN ({grouped}) by_{column} ON {condition}");
            tags.push(format!("by_{column}.found"));
        }
    }
    if table.has("tags") {
        let separated = format!("string_to_array(tags::text, {})", literal(separator.unwrap_or(";")));
        tags.push(if layout == Layout::R2dbc { "tags::text[]".to_owned() } else { separated });
    }
    let jvm = |number: &str, key: &str, time: &str| {
        Ok(format!(
            "{number} AS number, {key} AS key, deleted, {time} AS time, writer::text, event_ser_id::int4 AS serializer,
             event_ser_manifest::text AS manifest, {} AS payload, adapter_manifest::text AS adapter, {METADATA}",
            table.bytes("event_payload", layout)?
        ))
    };
    // The SQL plugin hands event adapters the serializer's manifest.
    let dotnet = |[number, deleted, created, serializer, payload]: [&str; 5]| {
        Ok(format!(
            "{number} AS number, ordering::int8 AS key, {deleted} AS deleted, greatest(0, ({created} - {EPOCH_TICKS}) / 10) AS time,
             {} AS writer, {serializer}::int4 AS serializer, manifest::text, {} AS payload, manifest::text AS adapter, {NO_METADATA}",
            table.optional("writer_uuid", "text"),
            table.bytes(payload, layout)?
        ))
    };
    let columns: Result<String, ExitError> = match layout {
        Layout::Jdbc => jvm("sequence_number", "ordering::int8", "coalesce(write_timestamp, 0) * 1000"),
        Layout::R2dbc => jvm("seq_nr", MICROS_OF_TIMESTAMP, MICROS_OF_TIMESTAMP),
        Layout::AkkaNetDefault => dotnet(["sequence_number", "deleted", "created", "identifier", "message"]),
        Layout::AkkaNetPostgresql => dotnet(["sequence_nr", "is_deleted", "created_at", "serializer_id", "payload"]),
    };
    // The deleted rows of R2DBC are markers without an event.
    let filter = if layout == Layout::R2dbc { " WHERE deleted IS NOT TRUE" } else { "" };
    Ok(format!(
        "SELECT persistence_id::text AS id, {}, {} AS tags FROM {}{joins}{filter}",
        columns?,
        tags.join(" || "),
        table.name
    ))
}

fn states(layout: Layout, table: &Table) -> Result<String, ExitError> {
    let (key, time, serializer, manifest, tags) = match layout {
        Layout::Jdbc => (
            "global_offset::int8",
            "state_timestamp * 1000",
            "state_serial_id",
            "state_serial_manifest",
            "ARRAY[tag::text]".to_owned(),
        ),
        _ => (MICROS_OF_TIMESTAMP, MICROS_OF_TIMESTAMP, "state_ser_id", "state_ser_manifest", table.optional("tags", "text[]")),
    };
    let payload = table.bytes("state_payload", layout)?;
    // R2DBC keeps the revision of a deleted state in a row without a value.
    let adapter = format!("CASE WHEN {serializer} = 0 AND {payload} IN ('', '{{}}') THEN '{STATE_DELETED}' ELSE '{STATE}' END");
    Ok(format!(
        "SELECT persistence_id::text AS id, revision AS number, {key} AS key, false AS deleted, {time} AS time, NULL::text AS writer,
         {serializer}::int4 AS serializer, {manifest}::text AS manifest, {payload} AS payload, {adapter} AS adapter, {NO_METADATA},
         {tags} AS tags FROM {}",
        table.name
    ))
}

/// The adapter manifest of a durable state's revision.
pub const STATE: &str = "cairn.state";
/// The adapter manifest of its deletion.
pub const STATE_DELETED: &str = "cairn.state.deleted";

fn snapshots(table: &Table) -> Result<String, ExitError> {
    let layout = Layout::of(Role::Snapshots, table).expect("it was chosen by its columns");
    let [number, created, serializer, manifest, payload] = match layout {
        Layout::Jdbc => ["sequence_number", "created", "snapshot_ser_id", "snapshot_ser_manifest", "snapshot_payload"],
        Layout::R2dbc => ["seq_nr", "write_timestamp", "ser_id", "ser_manifest", "snapshot"],
        Layout::AkkaNetDefault => ["sequence_number", "created", "serializer_id", "manifest", "snapshot"],
        Layout::AkkaNetPostgresql => ["sequence_nr", "created_at", "serializer_id", "manifest", "payload"],
    };
    let (time, metadata) = match layout {
        Layout::Jdbc | Layout::R2dbc => (created.to_owned(), METADATA.to_owned()),
        // As Cairn's plugin stores them: milliseconds, with the exact ticks as metadata.
        _ => (
            format!("{created} / 10000 - {}", EPOCH_TICKS / 10_000),
            format!("0 AS meta_serializer, 'cairn.ticks' AS meta_manifest, convert_to({created}::text, 'UTF8') AS meta_payload"),
        ),
    };
    Ok(format!(
        "SELECT persistence_id::text AS id, {number} AS number, {time} AS time, {serializer}::int4 AS serializer,
         {manifest}::text AS manifest, {} AS payload, {metadata} FROM {}",
        table.bytes(payload, layout)?,
        table.name
    ))
}
