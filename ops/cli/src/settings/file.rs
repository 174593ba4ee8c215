//! The settings file, with the line of every key.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::{Problem, units};
use crate::text::encoding;

/// Maximum file size in bytes. The path may name a device or a data file by mistake.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// A parsed TOML settings file.
#[derive(Debug)]
pub struct SettingsFile {
    path: PathBuf,
    text: String,
    table: toml::Table,
}

impl SettingsFile {
    /// Reads and parses a file.
    pub fn read(path: &Path) -> Result<Self, Problem> {
        let whole = |message: String| Problem { place: path.display().to_string(), key: String::new(), message };
        let mut text = read_text(path).map_err(|error| whole(error.to_string()))?;
        let mut parsed = toml::from_str::<toml::Table>(&text);
        while let Some(repaired) = parsed.as_ref().err().and_then(|error| repair(&text, error.span()?.start)) {
            text = repaired;
            parsed = toml::from_str(&text);
        }
        match parsed {
            Ok(table) => Ok(Self { path: path.to_owned(), text, table }),
            Err(error) => {
                let line = error.span().map(|span| line_at(&text, span.start));
                let place = line.map_or_else(|| path.display().to_string(), |line| format!("{}:{line}", path.display()));
                // The parser's message may quote the value, so suppress it on a line that may hold a secret.
                let written = line.and_then(|line| text.lines().nth(line - 1));
                let is_safe_to_quote = written.is_some_and(|line| !line.contains("secret") && !line.contains("token"));
                let message = if written.is_some_and(|line| line.contains('\u{a0}')) {
                    "invalid TOML; replace the non-breaking space on this line with an ordinary space"
                } else if is_safe_to_quote || error.message() == "duplicate key" {
                    error.message()
                } else {
                    "invalid TOML; is a quote missing?"
                };
                Err(Problem { place, key: String::new(), message: message.to_owned() })
            }
        }
    }

    /// The parsed content.
    pub fn table(&self) -> &toml::Table {
        &self.table
    }

    /// The line of a dotted key (1-based), or `None` if the file does not have it. Array elements are addressed by index.
    pub fn line(&self, key: &str) -> Option<usize> {
        let root = DeTable::parse(&self.text).ok()?;
        let mut names = key.split('.');
        let mut offset = None;
        let mut value: Option<&Spanned<DeValue<'_>>> = None;
        let mut table: Option<&DeTable<'_>> = Some(root.get_ref());
        for name in names.by_ref() {
            let (start, found) = match (table, value.map(|spanned| spanned.get_ref())) {
                (Some(table), _) => {
                    let (key, found) = table.iter().find(|(key, _)| key.get_ref() == name)?;
                    (key.span().start, found)
                }
                (None, Some(DeValue::Array(array))) => {
                    let found = array.get(name.parse::<usize>().ok()?)?;
                    (found.span().start, found)
                }
                _ => return None,
            };
            offset = Some(start);
            value = Some(found);
            table = match found.get_ref() {
                DeValue::Table(inner) => Some(inner),
                _ => None,
            };
        }
        offset.map(|offset| line_at(&self.text, offset))
    }

    /// Formats `path:line` for a key, or for its nearest enclosing section in the file.
    pub fn place(&self, key: &str) -> String {
        let mut key = Some(key);
        while let Some(name) = key {
            if let Some(line) = self.line(name) {
                return format!("{}:{line}", self.path.display());
            }
            key = name.rsplit_once('.').map(|(parent, _)| parent);
        }
        self.path.display().to_string()
    }
}

fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    if File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("longer than {FILE_BYTES_MAX} bytes, so it is not a settings file")));
    }
    encoding::decode(bytes)
}

/// Rewrites the line at `offset` as TOML if it has `TRUE`, or a size or duration without quotes, as a variable may.
fn repair(text: &str, offset: usize) -> Option<String> {
    let start = text.get(..offset)?.rfind('\n').map_or(0, |end| end + 1);
    let (key, rest) = text[start..].lines().next()?.split_once('=')?;
    let written = rest.split('#').next()?;
    let (value, lowercase) = (written.trim(), written.trim().to_lowercase());
    let repaired = match lowercase.as_str() {
        "true" | "false" => lowercase,
        _ => units::convert(key.trim(), value)?.ok()?.to_string(),
    };
    let at = start + key.len() + 1;
    (repaired != value).then(|| format!("{} {repaired} {}", &text[..at], &text[at + written.len()..]))
}

fn line_at(text: &str, offset: usize) -> usize {
    text.as_bytes().iter().take(offset).filter(|&&byte| byte == b'\n').count() + 1
}
