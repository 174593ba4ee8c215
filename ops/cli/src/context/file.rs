//! The file of contexts. People may edit it, and it may hold tokens, so no error quotes a value.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use toml::{Table, Value};

use super::Context;
use crate::client::credentials::Credentials;
use crate::commands::auth::is_token;
use crate::exit::ExitError;
use crate::output::{eprint_line, one_line};
use crate::settings::SettingsFile;
use crate::text::values;

const HEADER: &str = "# Contexts of the cairn command. `cairn context` rewrites this file and drops comments.\n";
const KEYS: &str = "endpoints, tls_ca, tls_cert, tls_key, tls_server_name, token, token_file or allow_plaintext_token";

/// The content of the file.
#[derive(Debug, Default)]
pub struct Contexts {
    /// The context that applies if none is named. It may be missing from `all`.
    pub current: Option<String>,
    /// The contexts by name.
    pub all: BTreeMap<String, Context>,
}

/// A dotted key, and what is wrong with it.
type KeyError = (String, String);

/// The file's path, unless there is no home directory. The XDG specification says to ignore a relative path.
fn path() -> Option<PathBuf> {
    let configured = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(|dir| dir.is_absolute());
    let dir = configured.or_else(|| std::env::home_dir().filter(|home| home.is_absolute()).map(|home| home.join(".config")))?;
    Some(dir.join("cairn/contexts.toml"))
}

impl Contexts {
    /// Reads the file. Without one, there are no contexts.
    ///
    /// # Errors
    /// If it is unreadable or invalid.
    pub fn read() -> Result<Self, ExitError> {
        path().map_or_else(|| Ok(Self::default()), |path| Self::read_from(&path))
    }

    /// Changes the file atomically, and returns its path.
    ///
    /// # Errors
    /// If the file is invalid or cannot be written, or `change` fails. The file then stays as it is.
    pub fn edit(change: impl FnOnce(&mut Self) -> Result<(), ExitError>) -> Result<PathBuf, ExitError> {
        let path = path().ok_or_else(|| ExitError::input("the home directory is unknown; set HOME or XDG_CONFIG_HOME"))?;
        let failed = |error: io::Error| ExitError::input(format!("write {}: {error}", path.display()));
        let dir = path.parent().expect("the path has a directory");
        DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed)?;
        // The lock is on the directory, because the file is replaced. It keeps concurrent commands from losing a change.
        let lock = File::open(dir).map_err(failed)?;
        lock.lock().map_err(failed)?;
        let mut contexts = Self::read_from(&path)?;
        change(&mut contexts)?;
        replace(&path, &contexts.render()).map_err(failed)?;
        Ok(path)
    }

    /// Finds a context.
    ///
    /// # Errors
    /// If there is none of that name.
    pub fn get(&self, name: &str) -> Result<&Context, ExitError> {
        self.all.get(name).ok_or_else(|| {
            let remedy = match Vec::from_iter(self.all.keys().map(String::as_str)).join(", ") {
                _ if self.current.as_deref() == Some(name) => {
                    "it is the current one, so run `cairn context use` with another name or --none".to_owned()
                }
                names if names.is_empty() => "`cairn context add` creates one".to_owned(),
                names => format!("the contexts are {names}"),
            };
            ExitError::input(format!("there is no context {name:?}; {remedy}"))
        })
    }

    fn read_from(path: &Path) -> Result<Self, ExitError> {
        let mode = match fs::metadata(path) {
            Ok(found) => found.permissions().mode(),
            // A service account often has a home directory that it cannot enter.
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied) =>
            {
                return Ok(Self::default());
            }
            Err(error) => return Err(ExitError::input(format!("read {}: {error}", path.display()))),
        };
        let invalid = |problem: String| ExitError::input(format!("{} (correct or delete the file)", one_line(&problem)));
        let file = SettingsFile::read(path).map_err(|problem| invalid(problem.to_string()))?;
        let contexts = Self::parse(file.table(), path.parent().unwrap_or(path))
            .map_err(|(key, message)| invalid(format!("{}: {key}: {message}", file.location(&key))))?;
        if mode & 0o077 != 0 && contexts.all.values().any(|context| !context.credentials.token.is_empty()) {
            eprint_line(format_args!("cairn: warning: {} holds a token and is open to others; chmod it to 600", path.display()));
        }
        Ok(contexts)
    }

    fn parse(table: &Table, dir: &Path) -> Result<Self, KeyError> {
        let mut contexts = Self::default();
        for (key, value) in table {
            let mistake = |message: &str| (key.clone(), message.to_owned());
            match (key.as_str(), value) {
                ("current", Value::String(name)) => contexts.current = Some(name.clone()).filter(|name| !name.is_empty()),
                ("current", _) => return Err(mistake("must be a context's name in quotes")),
                ("contexts", Value::Table(all)) => {
                    for (name, context) in all {
                        contexts.all.insert(name.clone(), parse_context(name, context, dir)?);
                    }
                }
                _ => return Err(mistake("expected `current` or a section such as [contexts.NAME]")),
            }
        }
        Ok(contexts)
    }

    fn render(&self) -> String {
        let all: Table = self.all.iter().map(|(name, context)| (name.clone(), render_context(context).into())).collect();
        let mut table = Table::from_iter([("contexts".to_owned(), all.into())]);
        table.extend(self.current.iter().map(|name| ("current".to_owned(), Value::from(name.as_str()))));
        format!("{HEADER}{table}")
    }
}

fn parse_context(name: &str, value: &Value, dir: &Path) -> Result<Context, KeyError> {
    let mistake = |message: &str| (format!("contexts.{name}"), message.to_owned());
    super::name(name).map_err(mistake)?;
    let mut context = Context::default();
    for (key, value) in value.as_table().ok_or_else(|| mistake("expected a section such as [contexts.NAME]"))? {
        set(&mut context, key, value, dir).map_err(|message| (format!("contexts.{name}.{key}"), message))?;
    }
    let Credentials { tls_cert, tls_key, token, token_file, .. } = &context.credentials;
    if context.endpoints.is_empty() {
        Err(mistake("has no endpoints; add a line such as endpoints = [\"HOST:PORT\"]"))
    } else if tls_cert.is_some() != tls_key.is_some() {
        Err(mistake("set both tls_cert and tls_key, or neither"))
    } else if token_file.is_some() && !token.is_empty() {
        Err(mistake("set token or token_file, not both"))
    } else {
        Ok(context)
    }
}

fn set(context: &mut Context, key: &str, value: &Value, dir: &Path) -> Result<(), String> {
    let text = || value.as_str().ok_or("must be a quoted string");
    // A relative path starts at the file, so that a context means the same in every working directory.
    let path = || match text()? {
        text if is_token(text) => Err("is a token and not a path; name the key `token`".to_owned()),
        "" => Ok(None),
        text => values::in_home(Path::new(text)).map(|path| Some(dir.join(path))),
    };
    let credentials = &mut context.credentials;
    match key {
        "endpoints" => context.endpoints = endpoints(value, credentials).ok_or("expected a list such as [\"HOST:PORT\"]")?,
        "tls_ca" => credentials.tls_ca = path()?,
        "tls_cert" => credentials.tls_cert = path()?,
        "tls_key" => credentials.tls_key = path()?,
        "tls_server_name" => credentials.tls_server_name = Some(text()?.to_owned()).filter(|name| !name.is_empty()),
        "token" => credentials.token = text()?.into(),
        "token_file" => credentials.token_file = path()?,
        "allow_plaintext_token" => credentials.allow_plaintext_token = Some(value.as_bool().ok_or("must be true or false")?),
        "current" => return Err("move this line above the first section".to_owned()),
        _ => return Err(format!("unknown key; expected {KEYS}")),
    }
    Ok(())
}

/// Reads a list of addresses, or one string as `--endpoints` takes it.
fn endpoints(value: &Value, credentials: &mut Credentials) -> Option<Vec<String>> {
    let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    let texts: Vec<_> = items.iter().map(Value::as_str).collect::<Option<_>>()?;
    let addresses = texts.into_iter().flat_map(|text| text.split(',')).flat_map(values::address);
    addresses
        .filter(|address| !address.is_empty())
        .map(|address| Some(credentials.take_scheme(&address).to_owned()).filter(|address| cairn_api::is_address(address)))
        .collect()
}

fn render_context(context: &Context) -> Table {
    let credentials = &context.credentials;
    let path = |path: &Option<PathBuf>| path.as_ref().map(|path| Value::from(path.to_string_lossy().as_ref()));
    let entries = [
        ("endpoints", Some(credentials.with_scheme(&context.endpoints).into())),
        ("tls_ca", path(&credentials.tls_ca)),
        ("tls_cert", path(&credentials.tls_cert)),
        ("tls_key", path(&credentials.tls_key)),
        ("tls_server_name", credentials.tls_server_name.as_deref().map(Value::from)),
        ("token", Some(credentials.token.reveal()).filter(|token| !token.is_empty()).map(Value::from)),
        ("token_file", path(&credentials.token_file)),
        ("allow_plaintext_token", credentials.allow_plaintext_token.map(Value::from)),
    ];
    entries.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect()
}

/// Replaces the file, or the target of its symlink, with one that only its owner can ever read.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let path = if path.is_symlink() { fs::canonicalize(path)? } else { path.to_owned() };
    let dir = path.parent().expect("the path has a directory");
    let mut file =
        tempfile::Builder::new().prefix(".contexts-").permissions(fs::Permissions::from_mode(0o600)).tempfile_in(dir)?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    // The change is made, and not every file system can sync a directory.
    drop(File::open(dir).and_then(|dir| dir.sync_all()));
    Ok(())
}
