//! How results look: a table for people, or JSON with a stable schema for programs.
//!
//! Invariant: nothing that is shown to people moves the terminal's cursor or breaks a line, whoever stored it.

use std::io::Write;

use anyhow::Context;
use comfy_table::{ContentArrangement, Table, presets};
use serde::Serialize;

/// How results look.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// For people.
    #[default]
    Table,
    /// For programs: one document, or one object a line where results come one by one.
    Json,
}

/// A result that can be a row of a table.
pub trait Row: Serialize {
    /// The columns' names.
    const COLUMNS: &'static [&'static str];

    /// The cells, one for each column.
    fn cells(&self) -> Vec<String>;
}

/// A result of a stream: a line.
pub trait Item: Serialize {
    /// The line for people.
    fn text(&self) -> String;
}

/// Each writes to standard output.
impl Format {
    /// Several results, at once.
    pub fn rows<R: Row>(self, rows: &[R]) -> anyhow::Result<()> {
        match self {
            Self::Json => self.json(&rows),
            Self::Table => line(format_args!("{}", table(R::COLUMNS, rows.iter().map(Row::cells)))),
        }
    }

    /// Several results of a stream: a table of their own for people, a line each for programs.
    pub fn page<R: Row>(self, rows: &[R]) -> anyhow::Result<()> {
        match self {
            Self::Json => rows.iter().try_for_each(json_line),
            Self::Table => self.rows(rows),
        }
    }

    /// One result of a stream: a line.
    pub fn item(self, item: &impl Item) -> anyhow::Result<()> {
        match self {
            Self::Json => json_line(item),
            Self::Table => line(format_args!("{}", one_line(&item.text()))),
        }
    }

    /// One result: names and values for people, an object for programs.
    pub fn record(self, record: &impl Serialize) -> anyhow::Result<()> {
        if self == Self::Json {
            return self.json(record);
        }
        line(format_args!("{}", names_and_values(&serde_json::to_value(record)?)))
    }

    /// A record for programs, lines for people.
    pub fn record_or_lines(self, record: &impl Serialize, lines: &[String]) -> anyhow::Result<()> {
        match self {
            Self::Json => self.json(record),
            Self::Table => lines.iter().try_for_each(|each| line(format_args!("{}", one_line(each)))),
        }
    }

    fn json(self, document: &impl Serialize) -> anyhow::Result<()> {
        line(format_args!("{}", serde_json::to_string_pretty(document)?))
    }
}

fn json_line(document: &impl Serialize) -> anyhow::Result<()> {
    line(format_args!("{}", serde_json::to_string(document)?))
}

/// Writes a line to standard output, and says so if nobody reads it.
pub fn line(text: std::fmt::Arguments<'_>) -> anyhow::Result<()> {
    to_standard_output(|out| writeln!(out, "{text}"))
}

/// Writes to standard output at once. An error says where it comes from: a full disk would be taken for that of the cluster.
pub fn to_standard_output(write: impl FnOnce(&mut dyn Write) -> std::io::Result<()>) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    write(&mut out).and_then(|()| out.flush()).context("write to standard output")
}

/// Writes a line to standard error. One that nobody takes changes neither what is done nor the exit code.
pub fn remark(text: std::fmt::Arguments<'_>) {
    drop(writeln!(std::io::stderr(), "{text}"));
}

/// A value as people read it.
pub fn plain(value: &serde_json::Value) -> String {
    match value {
        serde_json::Value::Null => "-".to_owned(),
        serde_json::Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn names_and_values(record: &serde_json::Value) -> Table {
    let fields = record.as_object().into_iter().flatten();
    table(&[], fields.map(|(name, value)| vec![name.replace('_', " "), plain(value)]))
}

fn table(columns: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    if !columns.is_empty() {
        table.set_header(columns);
    }
    table.add_rows(rows.map(|cells| cells.into_iter().map(|cell| one_line(&cell))));
    table
}

/// Text in which nothing moves the terminal's cursor: names and payloads come from anybody.
pub fn one_line(text: &str) -> String {
    text.chars().flat_map(|c| if c.is_control() { c.escape_default().collect() } else { vec![c] }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_do_not_reach_the_terminal() {
        let (text, shown) = ("a\n\u{1b}[2J\0é", "a\\n\\u{1b}[2J\\u{0}é");
        assert_eq!(one_line(text), shown);
        let rows = table(&["name"], [vec![text.to_owned()]].into_iter()).to_string();
        let record = names_and_values(&serde_json::json!({"writer": text})).to_string();
        for (table, lines) in [(rows, 2), (record, 1)] {
            assert!(table.contains(shown) && table.lines().count() == lines, "{table:?}");
        }
    }
}
