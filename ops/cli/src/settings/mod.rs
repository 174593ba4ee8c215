//! Layered settings: defaults, then a TOML file, then `CAIRN_*` variables, then flags.
//!
//! Operators need to know where a value comes from and where an invalid one is set. Each layer therefore tracks its source, and
//! the file tracks the line of every key.
//!
//! Invariants
//! - An unknown key is an error. Only a variable that resembles no setting is ignored, with a warning.
//! - Every problem names its location: a line of the file, a variable or a flag.
//! - Problems are few and short. Finding and locating one takes time in proportion to the input, so their number is limited.

mod file;
mod listing;
mod units;
mod variables;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use cairn_api::input::brief;
use figment::error::{Actual, Kind};
use figment::providers::Serialized;
use figment::value::{Dict, Map, Value};
use figment::{Figment, Metadata, Profile, Provider};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use file::SettingsFile;
pub use listing::Effective;
use units::WithUnits;
pub use variables::VARIABLE_PREFIX;
use variables::{VariableLayer, variable};

use crate::output::one_line;

const FLAGS: &str = "flags";
/// The most problems that are reported. One more is collected, to tell whether that was all.
pub const PROBLEMS_MAX: usize = 10;
/// The longest key and message that are printed, in bytes.
const KEY_BYTES_MAX: usize = 100;
const MESSAGE_BYTES_MAX: usize = 600;

/// The inputs of all layers.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// The TOML file, if there is one.
    pub file: Option<PathBuf>,
    /// Environment variables as name-value pairs. Names without the `CAIRN_` prefix are ignored.
    pub variables: Vec<(String, String)>,
    /// Overrides from the command line.
    pub flags: Vec<Flag>,
}

/// One value given on the command line.
#[derive(Clone, Debug)]
pub struct Flag {
    /// The dotted key.
    pub key: String,
    /// The value in TOML syntax. Anything that does not parse is treated as a string.
    pub value: String,
    /// The flag's name, for messages.
    pub name: String,
}

/// An invalid key or value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The line of the file, the variable or the flag; empty if the value is missing or the default.
    pub location: String,
    /// The dotted key. Empty if the file as a whole is unreadable.
    pub key: String,
    /// Description of the problem.
    pub message: String,
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (part, bytes_max) in [(&self.location, MESSAGE_BYTES_MAX), (&self.key, KEY_BYTES_MAX)] {
            if !part.is_empty() {
                write!(f, "{}: ", one_line(&brief(part, bytes_max)))?;
            }
        }
        f.write_str(&one_line(&brief(&self.message, MESSAGE_BYTES_MAX)))
    }
}

/// Settings with the source of every value.
#[derive(Debug)]
pub struct Loaded<S> {
    /// The values.
    pub settings: S,
    /// What the operator should know, although the settings are valid.
    pub warnings: Vec<Problem>,
    /// The keys whose values were computed after loading, each with its source.
    pub derived: BTreeMap<&'static str, &'static str>,
    locations: Locations,
}

/// Merges all layers.
///
/// # Errors
/// The problems that can be found in one pass, up to one more than [`PROBLEMS_MAX`] for the values.
pub fn load<S: Serialize + DeserializeOwned + Default>(sources: &Sources) -> Result<Loaded<S>, Vec<Problem>> {
    let mut figment = Figment::from(Serialized::defaults(S::default()));
    let mut file = None;
    if let Some(path) = &sources.file {
        let read = SettingsFile::read(path).map_err(|problem| vec![problem])?;
        figment = figment.merge(WithUnits(FileLayer { path: path.clone(), table: read.table().clone() }));
        file = Some(read);
    }
    let keys: Vec<_> = listing::effective(&S::default(), |_| String::new()).into_iter().map(|each| each.key).collect();
    let variables::Classified { layer, mut problems, warnings, mut flags } = variables::classify(&sources.variables, &keys);
    figment = figment.merge(WithUnits(layer));
    flags.extend(sources.flags.iter().cloned());
    for flag in &flags {
        figment = figment.merge(WithUnits(FlagLayer(flag)));
    }
    let locations = Locations { figment, file, flags };
    // Lossy extraction reads numbers and booleans from text, such as `"3"` and `TRUE`.
    match locations.figment.extract_lossy::<S>() {
        Ok(settings) if problems.is_empty() => return Ok(Loaded { settings, warnings, derived: BTreeMap::new(), locations }),
        Ok(_) => {}
        Err(first) => problems.extend(locations.problems::<S>(first)),
    }
    Err(problems)
}

/// Removes the value at `path`. Returns false if there is none.
fn remove(value: &mut Value, path: &[String]) -> bool {
    match (value, path) {
        (Value::Dict(_, dict), [name]) => dict.remove(name).is_some(),
        (Value::Dict(_, dict), [name, inner @ ..]) => dict.get_mut(name).is_some_and(|value| remove(value, inner)),
        (Value::Array(_, list), [index, inner @ ..]) => {
            let value = index.parse().ok().and_then(|index: usize| list.get_mut(index));
            value.is_some_and(|value| remove(value, inner))
        }
        _ => false,
    }
}

impl<S: Serialize> Loaded<S> {
    /// Creates a problem for `key`, with the location where its value was set.
    pub fn problem(&self, key: &str, message: impl Into<String>) -> Problem {
        // Validators address array elements as `[index]`.
        let path = key.replace('[', ".").replace(']', "");
        Problem { location: self.locations.of(&path).unwrap_or_default(), key: key.to_owned(), message: message.into() }
    }

    /// Whether no layer sets `key`.
    pub fn is_default(&self, key: &str) -> bool {
        self.locations.of(key).is_none()
    }

    /// Every value with its key and source, sorted by key.
    pub fn effective(&self) -> Vec<Effective> {
        let unset = |key: &str| self.derived.get(key).copied().unwrap_or("default").to_owned();
        listing::effective(&self.settings, |key| self.locations.of(key).unwrap_or_else(|| unset(key)))
    }
}

/// Maps keys to the location of their values.
#[derive(Debug)]
struct Locations {
    figment: Figment,
    file: Option<SettingsFile>,
    flags: Vec<Flag>,
}

impl Locations {
    /// The location of a key's effective value, or `None` if it is the default.
    fn of(&self, key: &str) -> Option<String> {
        let mut sourced = key;
        let metadata = loop {
            if let Some(metadata) = self.figment.find_metadata(sourced) {
                break metadata;
            }
            // figment tracks the source of an array, not of its elements.
            sourced = sourced.rsplit_once('.')?.0;
        };
        // In the file, each element has its own line.
        let is_file = self.file.is_some() && metadata.source.as_ref().and_then(|source| source.file_path()).is_some();
        self.in_layer(metadata, if is_file { key } else { sourced })
    }

    fn in_layer(&self, metadata: &Metadata, key: &str) -> Option<String> {
        if metadata.name == FLAGS {
            return self.flag(key).map(|flag| flag.name.clone());
        }
        if let (Some(file), Some(_)) = (&self.file, metadata.source.as_ref().and_then(|source| source.file_path())) {
            return Some(file.location(key));
        }
        (metadata.name == VariableLayer::NAME).then(|| variable(key))
    }

    /// The location of an unknown key.
    fn of_unknown(&self, key: &str) -> String {
        let below = format!("{key}.");
        if let Some(flag) = self.flag(key).or_else(|| self.flags.iter().rev().find(|flag| flag.key.starts_with(&below))) {
            return flag.name.clone();
        }
        match &self.file {
            Some(file) if file.has(key) => file.location(key),
            _ => variable(key),
        }
    }

    fn flag(&self, key: &str) -> Option<&Flag> {
        self.flags.iter().rev().find(|flag| flag.key == key || key.starts_with(&format!("{}.", flag.key)))
    }

    /// Collects the deserialization errors. serde stops at the first, so this removes the offending value and tries again.
    fn problems<S: DeserializeOwned>(&self, first: figment::Error) -> Vec<Problem> {
        let mut problems: Vec<Problem> = Vec::new();
        let mut values = self.figment.extract::<Value>().ok();
        let mut found = Some(first);
        while let Some(error) = found.take().filter(|_| problems.len() <= PROBLEMS_MAX) {
            let path = error.path.clone();
            // Later errors come from a copy, which does not know where its values came from.
            let origins = if problems.is_empty() { error.origins() } else { &[] };
            let problem = self.problem(&error, origins);
            let is_new = problems.iter().all(|known| known.key != problem.key);
            if is_new {
                problems.push(problem);
            }
            found = values.as_mut().and_then(|values| {
                // If an array element is incomplete, remove the whole array. Removing only the element would shift the other
                // indices.
                let list = path.iter().position(|name| name.parse::<usize>().is_ok());
                let is_out = (is_new && remove(values, &path)) || list.is_some_and(|list| remove(values, &path[..list]));
                is_out.then(|| Figment::from(Serialized::defaults(&*values)))?.extract_lossy::<S>().err()
            });
        }
        problems
    }

    fn problem(&self, error: &figment::Error, origins: &[figment::error::Origin]) -> Problem {
        // The error's path ends with an unknown key, but does not include a missing one.
        let unknown = matches!(&error.kind, Kind::UnknownField(name, _) if error.path.last() == Some(name));
        let path = &error.path[..error.path.len() - usize::from(unknown)];
        let parents = path.join(".");
        let join = |name: &str| if parents.is_empty() { name.to_owned() } else { format!("{parents}.{name}") };
        match &error.kind {
            Kind::UnknownField(name, expected) => {
                let key = join(name);
                let message = format!("unknown key; expected one of: {}", expected.join(", "));
                Problem { location: self.of_unknown(&key), key, message }
            }
            Kind::MissingField(name) => {
                let location = self.of(&parents).unwrap_or_default();
                Problem { location, key: join(name), message: "missing".to_owned() }
            }
            kind => {
                let location = match origins {
                    [origin] => self.in_layer(&origin.metadata, &parents),
                    _ => self.of(&parents),
                };
                let message = match kind {
                    // The value is not quoted, because `cluster = "..."` may be a misplaced secret.
                    Kind::InvalidType(_, expected) if expected.starts_with("struct ") => Some("must be a section".to_owned()),
                    Kind::InvalidType(Actual::Str(text), _) => units::convert(&parents, text).and_then(Result::err),
                    _ => None,
                };
                Problem {
                    location: location.unwrap_or_default(),
                    message: message.unwrap_or_else(|| kind.to_string()),
                    key: parents,
                }
            }
        }
    }
}

struct FileLayer {
    path: PathBuf,
    table: toml::Table,
}

impl Provider for FileLayer {
    fn metadata(&self) -> Metadata {
        Metadata::from("file", Path::new(&self.path))
    }

    fn data(&self) -> figment::error::Result<Map<Profile, Dict>> {
        Serialized::defaults(&self.table).data()
    }
}

struct FlagLayer<'a>(&'a Flag);

impl Provider for FlagLayer<'_> {
    fn metadata(&self) -> Metadata {
        Metadata::named(FLAGS)
    }

    fn data(&self) -> figment::error::Result<Map<Profile, Dict>> {
        let nested = figment::util::nest(&self.0.key, Value::serialize(flag_value(&self.0.value))?);
        Ok(Profile::Default.collect(nested.into_dict().unwrap_or_default()))
    }
}

fn flag_value(text: &str) -> toml::Value {
    let table = toml::from_str::<toml::Table>(&format!("value = {text}"));
    table.ok().and_then(|mut table| table.remove("value")).unwrap_or_else(|| toml::Value::String(text.to_owned()))
}

#[cfg(test)]
mod tests;
