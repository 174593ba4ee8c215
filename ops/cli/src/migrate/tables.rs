//! Chooses the tables to copy, and accounts for all others that resemble persistence data.
//!
//! Invariants
//! - A table that resembles persistence data and has rows is copied, or a flag leaves it out.
//! - The data partitions of R2DBC are chosen together, because they are one table with one order.

use cairn_api::command_line::shell_quoted;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;

use super::schema::{Layout, Role, Table};
use crate::exit::ExitError;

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
    /// Skip this table or SCHEMA.*. May be repeated.
    #[arg(long, value_name = "NAME", hide = true)]
    leave_out: Vec<String>,
    /// Akka.NET's tag-separator, for tags in a column.
    #[arg(long, value_name = "TEXT", hide = true, value_parser = NonEmptyStringValueParser::new())]
    pub(super) tag_separator: Option<String>,
}

impl TableNames {
    fn of(&self, role: Role) -> &[String] {
        match role {
            Role::Journal => self.journal_table.as_slice(),
            Role::Tags => self.tag_table.as_slice(),
            Role::Snapshots => self.snapshot_table.as_slice(),
            Role::States => &self.state_table,
            Role::Metadata => self.metadata_table.as_slice(),
        }
    }
}

fn flag(role: Role) -> &'static str {
    match role {
        Role::Journal => "--journal-table",
        Role::Tags => "--tag-table",
        Role::Snapshots => "--snapshot-table",
        Role::States => "--state-table",
        Role::Metadata => "--metadata-table",
    }
}

/// A table that resembles persistence data, and is not copied.
pub struct Other {
    /// The table.
    pub table: Table,
    /// What the user can do about it, unless a flag leaves it out.
    pub remedy: Option<String>,
}

/// The tables of one journal. There are several of a kind if they are data partitions.
pub(super) struct Chosen<'a> {
    pub layout: Layout,
    pub journal: Vec<&'a Table>,
    pub tags: Option<&'a Table>,
    pub snapshots: Vec<&'a Table>,
    pub metadata: Option<&'a Table>,
    pub states: Vec<&'a Table>,
    pub others: Vec<Other>,
}

impl<'a> Chosen<'a> {
    /// Fails if there is no known layout, or `names` leaves a choice.
    pub(super) fn among(all: &'a [Table], names: &TableNames) -> Result<Self, ExitError> {
        let left_out = left_out(all, &names.leave_out)?;
        let journals = Vec::from_iter(all.iter().filter(|table| Layout::of(Role::Journal, table).is_some()));
        let is_named = |table: &&Table| names.journal_table.as_ref().is_none_or(|name| table.is_named(name));
        let named = journals.iter().copied().filter(|table| !left_out.contains(table)).filter(is_named);
        let journal = at_most_one(all, named.collect(), Role::Journal)?;
        let Some(layout) = journal.first().and_then(|table| Layout::of(Role::Journal, table)) else {
            let what = match &names.journal_table {
                Some(name) => format!("no table {name:?}"),
                None if left_out.is_empty() => "no table of this database".to_owned(),
                None => "no table that --leave-out does not name".to_owned(),
            };
            return Err(ExitError::input(format!(
                "{what} has the columns of a journal of the JDBC, R2DBC or Akka.Persistence.Sql plugins; check the database's name, \
                 and convert a legacy JDBC journal with that plugin's migrator first"
            )));
        };
        let rivals = journals.into_iter().filter(|table| !journal.contains(table)).collect();
        let finder = Finder { all, names, left_out, journal: journal[0], rivals, layout };
        let mut chosen = Self {
            layout,
            journal,
            tags: finder.find(Role::Tags)?.pop(),
            snapshots: finder.find(Role::Snapshots)?,
            metadata: finder.find(Role::Metadata)?.pop(),
            states: finder.find(Role::States)?,
            others: Vec::new(),
        };
        let copied = chosen.tables();
        chosen.others = all.iter().filter(|table| !copied.contains(table)).filter_map(|table| finder.other(table)).collect();
        Ok(chosen)
    }

    /// All that are copied. Their order is part of the source's identity.
    pub(super) fn tables(&self) -> Vec<&'a Table> {
        self.journal.iter().chain(&self.tags).chain(&self.snapshots).chain(&self.metadata).chain(&self.states).copied().collect()
    }
}

/// Finds the tables that belong to a journal.
struct Finder<'a, 'n> {
    all: &'a [Table],
    names: &'n TableNames,
    left_out: Vec<&'a Table>,
    journal: &'a Table,
    /// The other journals.
    rivals: Vec<&'a Table>,
    layout: Layout,
}

impl<'a> Finder<'a, '_> {
    /// A snapshot store is a plugin of its own, so it may have another layout of the same platform.
    fn can_read(&self, role: Role, table: &Table) -> bool {
        let is_related = |layout: Layout| layout.is_akka_net() == self.layout.is_akka_net();
        self.layout.fits(role, table)
            || (matches!(role, Role::Snapshots | Role::Metadata) && Layout::of(role, table).is_some_and(is_related))
    }

    fn find(&self, role: Role) -> Result<Vec<&'a Table>, ExitError> {
        let (flag, journal, names) = (flag(role), &self.journal.name, self.names.of(role));
        let fitting = || self.all.iter().filter(|table| self.can_read(role, table) && !self.left_out.contains(table));
        if !names.is_empty() {
            let mut found = Vec::new();
            for name in names.iter().filter(|name| *name != "none") {
                let mut named = at_most_one(self.all, fitting().filter(|table| table.is_named(name)).collect(), role)?;
                if named.is_empty() {
                    return Err(ExitError::input(format!("{flag}: no table {name:?} has the columns that go with {journal}")));
                }
                named.retain(|table| !found.contains(table));
                found.extend(named);
            }
            return Ok(found);
        }
        let near = fitting().filter(|table| self.rivals.is_empty() || table.is_beside(self.journal));
        let (own, related): (Vec<_>, _) = near.partition(|table| self.layout.fits(role, table));
        let found = if own.is_empty() { related } else { own };
        // The user has sorted a kind of table by leaving out another journal, and one table of that kind.
        let is_sorted = self.left_out.iter().any(|table| table.is_beside(self.journal) && self.can_read(role, table));
        if let Some(table) = found.first()
            && self.rivals.iter().any(|rival| rival.is_beside(self.journal) && !(is_sorted && self.left_out.contains(rival)))
        {
            let message =
                format!("{} may belong to another journal than {journal}; pass {flag} NAME, or {flag} none", table.name);
            return Err(ExitError::input(message));
        }
        at_most_one(self.all, found, role)
    }

    fn other(&self, table: &Table) -> Option<Other> {
        let role = Role::ALL.into_iter().find(|role| match role {
            // Its two columns are common in read models.
            Role::Metadata => self.can_read(*role, table),
            _ => Layout::of(*role, table).is_some(),
        });
        let (role, to_copy) = match role {
            Some(Role::Journal) => (Role::Journal, "copy it in a run of its own".to_owned()),
            Some(role) if self.can_read(role, table) => (role, format!("name it with {} if it is the one in use", flag(role))),
            _ => (role.or_else(|| resemblance(table))?, format!("convert it to the layout of {}", self.journal.name)),
        };
        let is_left_out = self.left_out.contains(&table) || self.names.of(role).iter().any(|name| name == "none");
        let remedy = format!("{to_copy}, and otherwise pass --leave-out {}", shell_quoted(&table.name));
        Some(Other { table: table.clone(), remedy: (!is_left_out).then_some(remedy) })
    }
}

/// What a table of no known layout may hold. It errs towards a match, because the plugins let users rename tables and columns.
fn resemblance(table: &Table) -> Option<Role> {
    let plain = |name: &str| name.to_lowercase().replace('_', "");
    let (name, columns) = (plain(&table.short_name), Vec::from_iter(table.columns.keys().map(|column| plain(column))));
    let has = |ends: &[&str]| columns.iter().any(|column| ends.iter().any(|end| column.ends_with(end)));
    let has_type = |types: &[&str]| table.columns.values().any(|kind| types.contains(&&**kind));
    let (has_id, has_number) = (has(&["persistenceid"]), has(&["sequencenumber", "sequencenr", "seqnr", "seqno", "revision"]));
    let has_payload = has_type(&["bytea", "json", "jsonb", "oid"]) || has(&["payload", "message", "snapshot"]);
    let has_usual_name = ["journal", "snapshot", "durablestate"].iter().any(|usual| name.contains(usual));
    if has(&["projectionname"]) {
        None
    } else if has_payload {
        let is_data = (has_id && (has_number || has_usual_name))
            || (has_type(&["bytea"]) && (has_usual_name || has_number))
            || has(&["serid", "serialid", "serializerid"]);
        is_data.then(|| match name.contains("snapshot") || has(&["snapshot"]) {
            true => Role::Snapshots,
            false if has(&["revision"]) => Role::States,
            false => Role::Journal,
        })
    } else if name.contains("eventtag") || ((has_id || has(&["orderingid"])) && (has(&["tag"]) || name.ends_with("tags"))) {
        Some(Role::Tags)
    } else {
        (has_id && name.contains("metadata")).then_some(Role::Metadata)
    }
}

/// The tables that `--leave-out` names.
fn left_out<'a>(all: &'a [Table], names: &[String]) -> Result<Vec<&'a Table>, ExitError> {
    let mut found = Vec::new();
    for name in names {
        let schema = name.strip_suffix(".*");
        let named =
            Vec::from_iter(all.iter().filter(|table| schema.map_or(table.is_named(name), |schema| table.schema == schema)));
        if named.is_empty() {
            return Err(ExitError::input(format!("--leave-out: there is no table {name:?}")));
        } else if named.len() > 1 && schema.is_none() {
            return Err(ExitError::input(format!("--leave-out: {name:?} may be {}; write SCHEMA.NAME", list(&named))));
        }
        found.extend(named);
    }
    match found.iter().map(|table| partitions(all, table)).find(|whole| whole.iter().any(|part| !found.contains(part))) {
        Some(whole) => {
            Err(ExitError::input(format!("{} are the data partitions of one table; leave out all or none", list(&whole))))
        }
        None => Ok(found),
    }
}

/// All data partitions of `table` in order, or only itself.
///
/// R2DBC numbers them from 0 across its databases, and each database has the same power of two of them.
fn partitions<'a>(all: &'a [Table], table: &'a Table) -> Vec<&'a Table> {
    let split = |table: &'a Table| {
        let (stem, number) = table.short_name.rsplit_once('_')?;
        let number = number.parse::<usize>().ok().filter(|number| *number < 1024)?;
        Some((stem, Role::ALL.into_iter().position(|role| Layout::R2dbc.fits(role, table))?, number))
    };
    let Some((stem, role, _)) = split(table) else { return vec![table] };
    let sibling = |other: &'a Table| split(other).filter(|it| (it.0, it.1) == (stem, role)).map(|it| (it.2, other));
    let mut numbered = Vec::from_iter(all.iter().filter(|other| other.is_beside(table)).filter_map(sibling));
    numbered.sort_by_key(|(number, _)| *number);
    let (first, count) = (numbered[0].0, numbered.len());
    let is_whole =
        count.is_power_of_two() && first.is_multiple_of(count) && numbered.iter().map(|it| it.0).eq(first..first + count);
    if is_whole { numbered.into_iter().map(|(_, table)| table).collect() } else { vec![table] }
}

/// The only one of `tables`, with its partitions.
fn at_most_one<'a>(all: &'a [Table], tables: Vec<&'a Table>, role: Role) -> Result<Vec<&'a Table>, ExitError> {
    let whole = tables.first().map(|table| partitions(all, table)).unwrap_or_default();
    if tables.iter().any(|table| !whole.contains(table)) {
        let message = format!("several tables fit: {}; choose with {} SCHEMA.NAME, or --leave-out", list(&tables), flag(role));
        return Err(ExitError::input(message));
    }
    Ok(whole)
}

/// Their names, separated by commas.
pub(super) fn list(tables: &[&Table]) -> String {
    Vec::from_iter(tables.iter().map(|table| &*table.name)).join(", ")
}
