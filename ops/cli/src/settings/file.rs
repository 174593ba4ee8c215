//! The settings file, with the line of every key.

use std::path::{Path, PathBuf};

use cairn_api::input;
use toml::de::{DeTable, DeValue};

use super::{Problem, units};

/// Maximum file size in bytes.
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
        let text = input::read_file(path, FILE_BYTES_MAX).and_then(|bytes| input::text(&bytes).map(str::to_owned));
        let mut text =
            text.map_err(|error| Problem { location: input::shown(path), key: String::new(), message: error.to_string() })?;
        let mut parsed = toml::from_str::<toml::Table>(&text);
        if parsed.is_err() {
            text = text.split_inclusive('\n').map(|line| correct(line).unwrap_or_else(|| line.to_owned())).collect();
            parsed = toml::from_str(&text);
        }
        match parsed {
            Ok(table) => Ok(Self { path: path.to_owned(), text, table }),
            Err(error) => {
                let line = error.span().map(|span| line_at(&text, span.start));
                let location = line.map_or_else(|| path.display().to_string(), |line| format!("{}:{line}", path.display()));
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
                Err(Problem { location, key: String::new(), message: message.to_owned() })
            }
        }
    }

    /// The parsed content.
    pub fn table(&self) -> &toml::Table {
        &self.table
    }

    /// Whether the file has a dotted key. Array elements are addressed by index.
    pub fn has(&self, key: &str) -> bool {
        self.offsets(key).len() == key.split('.').count()
    }

    /// Formats `path:line` for a key, or for its nearest enclosing section in the file.
    pub fn location(&self, key: &str) -> String {
        match self.offsets(key).last() {
            Some(offset) => format!("{}:{}", self.path.display(), line_at(&self.text, *offset)),
            None => self.path.display().to_string(),
        }
    }

    /// Where each part of a dotted key is in the text, as far as the file has them.
    fn offsets(&self, key: &str) -> Vec<usize> {
        let Ok(root) = DeTable::parse(&self.text) else { return Vec::new() };
        let root = DeValue::Table(root.into_inner());
        let mut value = &root;
        let offsets = key.split('.').map_while(|name| {
            let (span, found) = match value {
                DeValue::Table(table) => table.iter().find(|(key, _)| key.get_ref() == name).map(|(key, to)| (key.span(), to))?,
                DeValue::Array(array) => array.get(name.parse::<usize>().ok()?).map(|found| (found.span(), found))?,
                _ => return None,
            };
            value = found.get_ref();
            Some(span.start)
        });
        offsets.collect()
    }
}

/// Rewrites a line as TOML if it has `TRUE`, or a size or duration without quotes, as a variable may.
fn correct(line: &str) -> Option<String> {
    let (key, rest) = line.lines().next()?.split_once('=')?;
    let written = rest.split('#').next()?;
    let (value, lowercase) = (written.trim(), written.trim().to_lowercase());
    let corrected = match lowercase.as_str() {
        "true" | "false" => lowercase,
        _ => units::convert(key.trim(), value)?.ok()?.to_string(),
    };
    DeValue::parse(value).is_err().then(|| format!("{key}= {corrected} {}", &line[key.len() + 1 + written.len()..]))
}

fn line_at(text: &str, offset: usize) -> usize {
    text.as_bytes().iter().take(offset).filter(|&&byte| byte == b'\n').count() + 1
}
