//! Generates source databases from a seed: a layout, and steps of an application's work with what each leaves in the tables.

use std::collections::{BTreeMap, BTreeSet};

use cairn_machine::{PersistenceId, Slice};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::migrate::{AKKA_NET_DEFAULT, AKKA_NET_POSTGRESQL, JDBC, R2DBC};

const JOURNALS: usize = 6;
/// The start of 2020, in .NET ticks.
const TICKS: u64 = 637_134_336_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    Jdbc,
    R2dbc,
    AkkaNetDefault,
    AkkaNetPostgresql,
}

impl Layout {
    pub const ALL: [Self; 4] = [Self::Jdbc, Self::R2dbc, Self::AkkaNetDefault, Self::AkkaNetPostgresql];

    /// The column of the sequence number.
    fn number(self) -> &'static str {
        ["sequence_number", "seq_nr", "sequence_number", "sequence_nr"][self as usize]
    }

    /// The columns of its snapshot table after the id and the number.
    fn snapshot_columns(self) -> String {
        let [time, serializer, manifest, payload] = match self {
            Self::Jdbc => ["created", "snapshot_ser_id", "snapshot_ser_manifest", "snapshot_payload"],
            Self::R2dbc => ["write_timestamp", "ser_id", "ser_manifest", "snapshot"],
            Self::AkkaNetDefault => ["created", "serializer_id", "manifest", "snapshot"],
            Self::AkkaNetPostgresql => ["created_at", "serializer_id", "manifest", "payload"],
        };
        format!(
            "{time} bigint DEFAULT {TICKS}, {serializer} int DEFAULT 7, {manifest} text, {payload} bytea DEFAULT 's',
             meta_ser_id int, meta_ser_manifest text, meta_payload bytea"
        )
    }
}

/// An event of the source.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Row {
    pub id: String,
    pub number: u64,
    /// Its `ordering`. For R2DBC it is the [`time`], and may repeat.
    pub key: u64,
    /// In increasing order.
    pub tags: Vec<String>,
    pub payload_bytes: u64,
}

impl Row {
    pub fn slice(&self) -> Slice {
        Slice::of(&PersistenceId::new(&*self.id).expect("a valid id"))
    }
}

/// The `db_timestamp` of a key, in SQL.
pub fn time(key: u64) -> String {
    format!("('2020-01-01Z'::timestamptz + interval '{key} ms')")
}

/// What the application does between two runs.
#[derive(Debug)]
pub struct Step {
    pub sql: String,
    /// The committed events that are not deleted afterwards, by id and number.
    pub events: Vec<Row>,
    /// The ids and numbers of the snapshots afterwards.
    pub snapshots: BTreeSet<(String, u64)>,
    /// Whether it commits a row with a lower key than one of an earlier step.
    pub has_late_commit: bool,
}

/// A source database, and the application that writes to it.
pub struct Generator {
    pub random: StdRng,
    pub layout: Layout,
    /// Creates the tables in an empty schema `public`.
    pub schema: String,
    /// What to pass to `migrate`.
    pub flags: Vec<&'static str>,
    /// Whether the source has something that `migrate` may refuse with these flags.
    pub is_doubtful: bool,
    /// The data partitions of R2DBC.
    pub partitions: u16,
    separator: &'static str,
    encloses_tags: bool,
    events: BTreeSet<Row>,
    snapshots: BTreeSet<(String, u64)>,
    highest: BTreeMap<String, u64>,
    last_key: u64,
    /// A row whose transaction commits in the next step.
    uncommitted: Option<Row>,
}

impl Generator {
    /// Consecutive seeds have different layouts.
    pub fn new(seed: u64) -> Self {
        let (mut random, layout) = (StdRng::seed_from_u64(seed), Layout::ALL[seed as usize % 4]);
        let (mut flags, mut is_doubtful) = (Vec::new(), false);
        let mut schema = match layout {
            Layout::Jdbc => format!("{JDBC} DROP TABLE snapshot;"),
            Layout::R2dbc => format!("{R2DBC} DROP TABLE snapshot;"),
            Layout::AkkaNetDefault => format!("{AKKA_NET_DEFAULT} TRUNCATE journal, tags; DROP TABLE snapshot;"),
            Layout::AkkaNetPostgresql => {
                format!("{AKKA_NET_POSTGRESQL} TRUNCATE event_journal, metadata; DROP TABLE snapshot_store;")
            }
        };
        let partitions = if layout == Layout::R2dbc { 1 << random.random_range(0..3) } else { 1 };
        if partitions > 1 {
            schema.extend(
                (0..partitions).map(|part| format!("CREATE TABLE event_journal_{part} (LIKE event_journal INCLUDING ALL);")),
            );
            schema += "DROP TABLE event_journal;";
        }
        // The store has the journal's layout, the other one of its platform, or the legacy one.
        let columns = match random.random_range(0..8) {
            0 => {
                is_doubtful = true;
                "sequence_number bigint, created bigint, snapshot bytea DEFAULT 's'".to_owned()
            }
            choice => {
                let store = Layout::ALL[layout as usize ^ usize::from(choice > 3)];
                format!("{} bigint, {}", store.number(), store.snapshot_columns())
            }
        };
        schema += &format!("CREATE TABLE saved (persistence_id text, {columns});");
        if random.random_bool(0.4) {
            schema += "CREATE TABLE old (ordering bigint, persistence_id text, sequence_number bigint, message bytea);";
            match random.random_range(0..4) {
                0 => {}
                choice => {
                    schema += "INSERT INTO old VALUES (1, 'old', 1, 'x');";
                    is_doubtful |= choice == 1;
                    flags.extend(["--leave-out", "old"].iter().filter(|_| choice > 1));
                }
            }
        }
        let (separator, encloses_tags) = ([";", ";", ",", "||"][random.random_range(0..4)], random.random_bool(0.7));
        if layout == Layout::AkkaNetPostgresql && (separator, encloses_tags) != (";", true) {
            match random.random_bool(0.7) {
                true => flags.extend(["--tag-separator", separator]),
                false => is_doubtful = true,
            }
        }
        Self {
            random,
            layout,
            schema,
            flags,
            is_doubtful,
            partitions,
            separator,
            encloses_tags,
            events: BTreeSet::new(),
            snapshots: BTreeSet::new(),
            highest: BTreeMap::new(),
            last_key: 0,
            uncommitted: None,
        }
    }

    /// Writes events with gaps in their keys and numbers, saves snapshots and deletes. A row may commit only in the next step.
    pub fn step(&mut self) -> Step {
        let late = self.uncommitted.take();
        let has_late_commit = late.as_ref().is_some_and(|late| late.key <= self.last_key);
        let mut sql = late.map(|row| self.insert(row)).unwrap_or_default();
        // A later step has later times.
        self.last_key += 1;
        let holds_back = self.random.random_bool(0.25);
        for turn in 0..self.random.random_range(15..30) {
            let id = format!("Cart|{}", self.random.random_range(0..JOURNALS) * 7919);
            if self.uncommitted.as_ref().is_some_and(|row| row.id == id) {
                continue;
            }
            let row = self.next_row(id);
            if holds_back && turn == 10 {
                self.uncommitted = Some(row);
                continue;
            }
            sql += &self.insert(row.clone());
            if turn == 0 || self.random.random_bool(0.2) {
                sql += &self.save_snapshot(&row);
            }
            if self.random.random_bool(0.1) {
                sql += &self.delete_to(&row.id);
            }
        }
        Step { sql, events: self.events.iter().cloned().collect(), snapshots: self.snapshots.clone(), has_late_commit }
    }

    fn next_row(&mut self, id: String) -> Row {
        self.last_key += self.random.random_range(u64::from(self.layout != Layout::R2dbc)..4);
        let number = self.highest.entry(id.clone()).or_default();
        *number += 1 + u64::from(*number > 0 && self.random.random_bool(0.1));
        let tags = ["a", "b-c", "größe"].into_iter().filter(|_| self.random.random_bool(0.4)).map(str::to_owned).collect();
        Row { id, number: *number, key: self.last_key, tags, payload_bytes: self.random.random_range(1..200) }
    }

    fn table(&self, row: &Row) -> String {
        match self.layout {
            Layout::AkkaNetDefault => "journal".to_owned(),
            _ if self.partitions > 1 => format!("event_journal_{}", row.slice().number() / (1024 / self.partitions)),
            _ => "event_journal".to_owned(),
        }
    }

    fn insert(&mut self, row: Row) -> String {
        let Row { id, number, key, tags, payload_bytes } = &row;
        let (array, edge) = (format!("'{{{}}}'::text[]", tags.join(",")), if self.encloses_tags { self.separator } else { "" });
        let list = if tags.is_empty() { String::new() } else { format!("{edge}{}{edge}", tags.join(self.separator)) };
        let (columns, values) = match self.layout {
            Layout::Jdbc => ("event_payload, ordering", key.to_string()),
            Layout::R2dbc => (
                "event_payload, db_timestamp, tags, slice, entity_type",
                format!("{}, {array}, {}, 'Cart'", time(*key), row.slice().number()),
            ),
            Layout::AkkaNetDefault => ("message, ordering, created, deleted, identifier", format!("{key}, {TICKS}, false, 7")),
            Layout::AkkaNetPostgresql => {
                ("payload, ordering, created_at, is_deleted, serializer_id, tags", format!("{key}, {TICKS}, false, 7, '{list}'"))
            }
        };
        let tag_rows = match self.layout {
            Layout::Jdbc => format!("INSERT INTO event_tag (event_id, tag) SELECT {key}, unnest({array});"),
            Layout::AkkaNetDefault => format!("INSERT INTO tags SELECT {key}, unnest({array}), {number}, '{id}';"),
            _ => String::new(),
        };
        let sql = format!(
            "INSERT INTO {} (persistence_id, {}, {columns}) OVERRIDING SYSTEM VALUE \
             VALUES ('{id}', {number}, repeat('x', {payload_bytes})::bytea, {values}); {tag_rows}\n",
            self.table(&row),
            self.layout.number()
        );
        self.events.insert(row);
        sql
    }

    /// Replaces the journal's earlier snapshot.
    fn save_snapshot(&mut self, Row { id, number, .. }: &Row) -> String {
        self.snapshots.retain(|(other, _)| other != id);
        self.snapshots.insert((id.clone(), *number));
        format!("DELETE FROM saved WHERE persistence_id = '{id}'; INSERT INTO saved VALUES ('{id}', {number});\n")
    }

    /// As the plugins do, it keeps the last of the deleted rows as a marker.
    fn delete_to(&mut self, id: &str) -> String {
        let live = Vec::from_iter(self.events.iter().filter(|row| row.id == id));
        let last = live[self.random.random_range(0..live.len())].clone();
        self.events.retain(|row| row.id != id || row.number > last.number);
        let (table, rows) = (self.table(&last), format!("persistence_id = '{id}' AND {}", self.layout.number()));
        let deleted = if self.layout == Layout::AkkaNetPostgresql { "is_deleted" } else { "deleted" };
        format!("DELETE FROM {table} WHERE {rows} < {0}; UPDATE {table} SET {deleted} = true WHERE {rows} = {0};\n", last.number)
    }
}
