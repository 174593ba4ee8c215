//! Recognizes the tables of the persistence plugins by their columns, and describes each as a query with common columns.
//!
//! - **Events and durable states**: `id`, `number`, `key` (the source's order), `deleted`, `time` (microseconds), `writer`,
//!   `serializer`, `manifest`, `payload`, `adapter`, the three `meta_` columns and `tags`.
//! - **Markers**, which keep the highest number of an emptied journal: `id`, `number`.
//! - **Snapshots**: `id`, `number`, `time` (milliseconds), `serializer`, `manifest`, `payload` and the three `meta_` columns.

use std::collections::HashMap;

use clap::Args;
use serde::Serialize;
use sqlx::PgConnection;
use sqlx::postgres::types::Oid;

use crate::exit::ExitError;

/// The .NET ticks at the start of 1970.
const EPOCH_TICKS: i64 = 621_355_968_000_000_000;
const METADATA: &str = "meta_ser_id::int4 AS meta_serializer, meta_ser_manifest::text AS meta_manifest, meta_payload";
const NO_METADATA: &str = "NULL::int4 AS meta_serializer, NULL::text AS meta_manifest, NULL::bytea AS meta_payload";
/// Akka.NET's separator is a setting, and a list starts and ends with it.
const SEPARATED_TAGS: &str = r"string_to_array(tags, coalesce(substring(tags FROM '^([^[:alnum:]]).*\1$'), ';'))";
const MICROS_OF_TIMESTAMP: &str = "(extract(epoch FROM db_timestamp)::numeric * 1000000)::int8";

/// The tables to copy, where their columns alone do not tell.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Tables, if there are several of a kind (`none` leaves one out)")]
pub struct TableNames {
    /// Events.
    #[arg(long, value_name = "NAME")]
    journal_table: Option<String>,
    /// Tags.
    #[arg(long, value_name = "NAME")]
    tag_table: Option<String>,
    /// Snapshots.
    #[arg(long, value_name = "NAME")]
    snapshot_table: Option<String>,
    /// Durable states. May be repeated.
    #[arg(long, value_name = "NAME")]
    state_table: Vec<String>,
    /// Akka.NET's highest numbers.
    #[arg(long, value_name = "NAME")]
    metadata_table: Option<String>,
}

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
enum Role {
    Journal,
    Tags,
    Snapshots,
    States,
    Metadata,
}

impl Role {
    fn flag(self) -> &'static str {
        match self {
            Self::Journal => "--journal-table",
            Self::Tags => "--tag-table",
            Self::Snapshots => "--snapshot-table",
            Self::States => "--state-table",
            Self::Metadata => "--metadata-table",
        }
    }
}

impl Layout {
    const ALL: [Self; 4] = [Self::Jdbc, Self::R2dbc, Self::AkkaNetDefault, Self::AkkaNetPostgresql];

    /// The usual name of a table, and the columns that it has besides `persistence_id`.
    fn table(self, role: Role) -> Option<(&'static str, &'static str)> {
        Some(match (self, role) {
            (Self::Jdbc, Role::Journal) => ("event_journal", "ordering sequence_number deleted write_timestamp event_payload"),
            (Self::Jdbc, Role::Tags) => ("event_tag", "event_id tag"),
            (Self::Jdbc, Role::Snapshots) => ("snapshot", "sequence_number created snapshot_ser_id snapshot_payload"),
            (Self::Jdbc, Role::States) => ("durable_state", "global_offset revision state_serial_id state_payload"),
            (Self::R2dbc, Role::Journal) => ("event_journal", "seq_nr db_timestamp deleted event_payload"),
            (Self::R2dbc, Role::Snapshots) => ("snapshot", "seq_nr write_timestamp ser_id snapshot"),
            (Self::R2dbc, Role::States) => ("durable_state", "revision db_timestamp state_ser_id state_payload"),
            (Self::AkkaNetDefault, Role::Journal) => ("journal", "ordering sequence_number deleted created message identifier"),
            (Self::AkkaNetDefault, Role::Snapshots) => ("snapshot", "sequence_number created snapshot serializer_id"),
            (Self::AkkaNetDefault, Role::Metadata) => ("journal_metadata", "sequence_number"),
            (Self::AkkaNetPostgresql, Role::Journal) => {
                ("event_journal", "ordering sequence_nr is_deleted created_at payload serializer_id")
            }
            (Self::AkkaNetPostgresql, Role::Snapshots) => ("snapshot_store", "sequence_nr created_at payload serializer_id"),
            (Self::AkkaNetPostgresql, Role::Metadata) => ("metadata", "sequence_nr"),
            (Self::AkkaNetDefault | Self::AkkaNetPostgresql, Role::Tags) => ("tags", "ordering_id tag"),
            _ => return None,
        })
    }

    fn fits(self, role: Role, table: &Table) -> bool {
        let Some((_, columns)) = self.table(role) else { return false };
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
    schema: String,
    short_name: String,
    /// The type of each column.
    columns: HashMap<String, String>,
}

impl Table {
    /// Lists all tables.
    pub async fn all(connection: &mut PgConnection) -> sqlx::Result<Vec<Self>> {
        let query = "SELECT c.oid, format('%I.%I', nspname, relname), nspname::text, relname::text,
                array_agg(attname::text), array_agg(format_type(atttypid, NULL))
            FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace JOIN pg_attribute ON attrelid = c.oid
            WHERE relkind IN ('r', 'p') AND NOT relispartition AND relpersistence <> 't' AND attnum > 0 AND NOT attisdropped
            GROUP BY 1, 2, 3, 4 ORDER BY 2";
        let rows: Vec<(_, _, _, _, Vec<String>, Vec<String>)> = sqlx::query_as(query).fetch_all(connection).await?;
        let table = |(oid, name, schema, short_name, columns, types)| Self {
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

    fn is_named(&self, name: &str) -> bool {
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
}

impl Schema {
    /// Finds the tables among `all`.
    ///
    /// # Errors
    /// If there is no known layout, or `names` leaves a choice.
    pub fn find(all: &[Table], names: &TableNames) -> Result<Self, ExitError> {
        let layout_of = |table| Layout::ALL.into_iter().find(|layout| layout.fits(Role::Journal, table));
        let journals = Vec::from_iter(all.iter().filter(|table| layout_of(table).is_some()));
        let named = journals.iter().copied().filter(|table| names.journal_table.as_ref().is_none_or(|name| table.is_named(name)));
        let Some(journal) = at_most_one(named.collect(), Role::Journal)? else {
            let what =
                names.journal_table.as_ref().map_or("no table of this database".to_owned(), |name| format!("no table {name:?}"));
            return Err(ExitError::input(format!(
                "{what} has the columns of a journal of the JDBC, R2DBC or Akka.Persistence.Sql plugins; check the database's name, \
                 and convert a legacy JDBC journal with that plugin's migrator first"
            )));
        };
        let layout = layout_of(journal).expect("it is a journal");
        let finder = Finder { all, journals, journal, layout };
        let one = |role, name: &Option<String>| finder.find(role, name.as_slice()).map(|tables| tables.first().copied());
        let (tags, snapshots) = (one(Role::Tags, &names.tag_table)?, one(Role::Snapshots, &names.snapshot_table)?);
        let (metadata, states) = (one(Role::Metadata, &names.metadata_table)?, finder.find(Role::States, &names.state_table)?);
        let events = events(layout, journal, tags)?;
        let none = format!("SELECT * FROM ({events}) e WHERE false");
        let state_queries = states.iter().map(|table| self::states(layout, table)).collect::<Result<Vec<_>, _>>()?;
        let markers = match metadata {
            Some(table) if table.has("sequence_nr") => {
                format!("SELECT persistence_id::text AS id, sequence_nr AS number FROM {}", table.name)
            }
            Some(table) => format!("SELECT persistence_id::text AS id, sequence_number AS number FROM {}", table.name),
            None if layout == Layout::R2dbc => {
                format!("SELECT persistence_id::text AS id, seq_nr AS number FROM {} WHERE deleted", journal.name)
            }
            None => none.clone(),
        };
        Ok(Self {
            layout,
            tables: [Some(journal), tags, snapshots, metadata].into_iter().flatten().chain(states).cloned().collect(),
            snapshots: snapshots.map_or_else(|| Ok(none.clone()), |table| self::snapshots(layout, table))?,
            states: if state_queries.is_empty() { none } else { state_queries.join(" UNION ALL ") },
            events,
            markers,
        })
    }
}

/// Finds the tables that belong to a journal.
struct Finder<'a> {
    all: &'a [Table],
    journals: Vec<&'a Table>,
    journal: &'a Table,
    layout: Layout,
}

impl<'a> Finder<'a> {
    fn find(&self, role: Role, names: &[String]) -> Result<Vec<&'a Table>, ExitError> {
        let (flag, journal) = (role.flag(), &self.journal.name);
        let fitting = || self.all.iter().filter(|table| self.layout.fits(role, table));
        if !names.is_empty() {
            let named = |name: &String| {
                at_most_one(fitting().filter(|table| table.is_named(name)).collect(), role)?
                    .ok_or_else(|| ExitError::input(format!("{flag}: no table {name:?} has the columns that go with {journal}")))
            };
            return names.iter().filter(|name| *name != "none").map(named).collect();
        }
        let is_near = |table: &&Table| self.journals.len() == 1 || table.is_beside(self.journal);
        let found = Vec::from_iter(fitting().filter(is_near));
        if let Some(table) = found.first()
            && self.journals.iter().filter(|other| other.is_beside(self.journal)).count() > 1
        {
            let message =
                format!("{} may belong to another journal than {journal}; pass {flag} NAME, or {flag} none", table.name);
            return Err(ExitError::input(message));
        }
        let has_usual_name = |table: &&Table| self.layout.table(role).is_some_and(|(usual, _)| table.short_name == usual);
        if found.is_empty()
            && let Some(table) = self.all.iter().filter(is_near).filter(has_usual_name).find(|table| table.has("persistence_id"))
        {
            let message =
                format!("{} has unknown columns; convert it to the layout of {journal}, or pass {flag} none", table.name);
            return Err(ExitError::input(message));
        }
        Ok(Vec::from_iter(at_most_one(found, role)?))
    }
}

fn at_most_one(tables: Vec<&Table>, role: Role) -> Result<Option<&Table>, ExitError> {
    if tables.len() > 1 {
        let names = Vec::from_iter(tables.iter().map(|table| &*table.name)).join(", ");
        return Err(ExitError::input(format!("several tables fit: {names}; choose with {} SCHEMA.NAME", role.flag())));
    }
    Ok(tables.first().copied())
}

fn events(layout: Layout, table: &Table, tag_table: Option<&Table>) -> Result<String, ExitError> {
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
        tags.push(if layout == Layout::R2dbc { "tags::text[]" } else { SEPARATED_TAGS }.to_owned());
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
    let filter = if layout == Layout::R2dbc { " WHERE NOT deleted" } else { "" };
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

fn snapshots(layout: Layout, table: &Table) -> Result<String, ExitError> {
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
