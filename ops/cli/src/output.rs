//! Output formatting: tables, or JSON with a stable schema.
//!
//! Invariants
//! - All text has its control characters escaped, so stored data cannot move the cursor, break a line or reorder it. JSON writes
//!   the same characters as escapes, which leaves its values unchanged.
//! - A line on standard error is short, whatever input it quotes.

use std::borrow::Cow;
use std::io::Write;

use anyhow::Context;
use cairn_api::input::brief;
use comfy_table::{ContentArrangement, Table, presets};
use serde::Serialize;

/// The longest line on standard error, in bytes.
const ERROR_LINE_BYTES_MAX: usize = 2_000;

/// Output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Human-readable tables.
    #[default]
    Table,
    /// One JSON document, or one object per line for streams.
    Json,
}

/// A result that can be shown as a table row.
pub trait Row: Serialize {
    /// Column headers.
    const COLUMNS: &'static [&'static str];

    /// One cell per column.
    fn cells(&self) -> Vec<String>;
}

/// A streamed result that is shown as one line.
pub trait Item: Serialize {
    /// The human-readable line.
    fn text(&self) -> String;
}

/// All methods write to standard output.
impl Format {
    /// Prints a table or a JSON array.
    pub fn rows<R: Row>(self, rows: &[R]) -> anyhow::Result<()> {
        match self {
            Self::Json => self.json(&rows),
            Self::Table => line(format_args!("{}", table(R::COLUMNS, rows.iter().map(Row::cells)))),
        }
    }

    /// Prints one page of a stream, as a table or as one JSON object per line.
    pub fn page<R: Row>(self, rows: &[R]) -> anyhow::Result<()> {
        match self {
            Self::Json => rows.iter().try_for_each(json_line),
            Self::Table => self.rows(rows),
        }
    }

    /// Prints one streamed result on one line.
    pub fn item(self, item: &impl Item) -> anyhow::Result<()> {
        match self {
            Self::Json => json_line(item),
            Self::Table => line(format_args!("{}", one_line(&item.text()))),
        }
    }

    /// Prints one result, as name-value pairs or as a JSON object.
    pub fn record(self, record: &impl Serialize) -> anyhow::Result<()> {
        if self == Self::Json {
            return self.json(record);
        }
        line(format_args!("{}", names_and_values(&serde_json::to_value(record)?)))
    }

    /// Prints `record` in JSON format, and `lines` otherwise.
    pub fn record_or_lines(self, record: &impl Serialize, lines: &[String]) -> anyhow::Result<()> {
        match self {
            Self::Json => self.json(record),
            Self::Table => lines.iter().try_for_each(|each| line(format_args!("{}", one_line(each)))),
        }
    }

    fn json(self, document: &impl Serialize) -> anyhow::Result<()> {
        line(format_args!("{}", escape_json(&serde_json::to_string_pretty(document)?)))
    }
}

fn json_line(document: &impl Serialize) -> anyhow::Result<()> {
    line(format_args!("{}", escape_json(&serde_json::to_string(document)?)))
}

/// Writes a line to standard output. Unlike `println!`, returns an error on a closed pipe.
pub fn line(text: std::fmt::Arguments<'_>) -> anyhow::Result<()> {
    let text = text.to_string();
    to_standard_output(|out| writeln!(out, "{}", escape_lines(&text)))
}

/// Writes exact bytes to standard output and flushes. The error context keeps a full local disk from being mistaken for a full cluster.
pub fn to_standard_output(write: impl FnOnce(&mut dyn Write) -> std::io::Result<()>) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    write(&mut out).and_then(|()| out.flush()).context("write to standard output")
}

/// Writes a line to standard error. Write errors are ignored, so they affect neither the command nor its exit code.
pub fn eprint_line(text: std::fmt::Arguments<'_>) {
    let text = text.to_string();
    let lines: Vec<_> = text.split('\n').map(|line| brief(line, ERROR_LINE_BYTES_MAX)).collect();
    drop(writeln!(std::io::stderr(), "{}", escape_lines(&lines.join("\n"))));
}

/// Formats a JSON value for a table cell.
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

/// Escapes control characters. Names and payloads are untrusted input.
pub fn one_line(text: &str) -> String {
    escape(text, is_unsafe, |c| c.escape_default().to_string()).into_owned()
}

/// Like [`one_line`], but keeps line feeds.
pub fn escape_lines(text: &str) -> Cow<'_, str> {
    escape(text, |c| c != '\n' && is_unsafe(c), |c| c.escape_default().to_string())
}

/// Escapes the unsafe characters that JSON allows in a string.
pub fn escape_json(json: &str) -> Cow<'_, str> {
    // Exports pass through here. Each of those characters starts with one of these bytes.
    if memchr::memchr3(0x7f, 0xc2, 0xe2, json.as_bytes()).is_none() {
        return json.into();
    }
    escape(json, |c| c > '~' && is_unsafe(c), |c| format!("\\u{:04x}", u32::from(c)))
}

/// Whether a terminal may act on a character: controls, line separators, and overrides of the writing direction.
pub fn is_unsafe(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escape(text: &str, is_escaped: impl Fn(char) -> bool, escaped: impl Fn(char) -> String) -> Cow<'_, str> {
    if !text.contains(&is_escaped) {
        return text.into();
    }
    let mut all = String::with_capacity(text.len());
    for c in text.chars() {
        if is_escaped(c) { all += &escaped(c) } else { all.push(c) }
    }
    all.into()
}

#[cfg(test)]
mod tests {
    use cairn_api::command_line::shell_quoted;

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

    #[test]
    fn only_words_with_shell_syntax_are_quoted() {
        assert_eq!(
            ["--set", "a.b=/c:1", "my dir", "it's", "x=[]"].map(shell_quoted),
            ["--set", "a.b=/c:1", "'my dir'", r"'it'\''s'", "'x=[]'"]
        );
    }
}
