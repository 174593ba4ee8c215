//! `cairn context`: adds, selects, lists and removes [contexts](crate::context).

use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde::Serialize;

use crate::client::credentials::Credentials;
use crate::commands::auth::is_token;
use crate::context::file::Contexts;
use crate::context::{self, Context};
use crate::exit::{Exit, ExitError};
use crate::global_options::GlobalOptions;
use crate::output::{Row, eprint_line};

/// Footer of `cairn context --help`.
pub const HELP: &str = "\
Client commands use the current context, or the one that this option names:
  --context <NAME>  [env: CAIRN_CONTEXT]
The flag overrides the variables for endpoints and credentials. Without it,
--endpoints or CAIRN_ENDPOINTS turns the current context off.
The file is cairn/contexts.toml in XDG_CONFIG_HOME or ~/.config.";

const ADD_HELP: &str = "\
Saves --endpoints and the credentials, from flags or their variables:
  --tls-ca <FILE>, --tls-cert <FILE>, --tls-key <FILE>, --tls-server-name <NAME>
  --token-file <FILE> or CAIRN_TOKEN, --allow-plaintext-token
Files are saved by their paths, and CAIRN_TOKEN by its value.";

/// Subcommands of `cairn context`.
#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// Save endpoints and credentials under a name.
    #[command(after_help = ADD_HELP)]
    Add {
        /// The context's name.
        #[arg(value_parser = context::name)]
        name: String,
        /// Also make it the current context.
        #[arg(long = "use")]
        select: bool,
        /// Replace a context of that name.
        #[arg(long)]
        force: bool,
    },
    /// Make a context the current one.
    Use {
        /// The context's name.
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Use no context.
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// List the contexts.
    Ls,
    /// Remove a context. The files that it names stay.
    Rm {
        /// The context's name.
        name: String,
    },
}

/// A context without its secret. The field names are a stable interface.
#[derive(Serialize)]
struct ContextView {
    name: String,
    current: bool,
    endpoints: Vec<String>,
    tls_ca: Option<String>,
    tls_cert: Option<String>,
    tls_key: Option<String>,
    tls_server_name: Option<String>,
    token_file: Option<String>,
    /// Whether the file of contexts holds the token itself.
    has_saved_token: bool,
    allow_plaintext_token: bool,
}

impl ContextView {
    fn of(name: &str, context: &Context, current: bool) -> Self {
        let credentials = &context.credentials;
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        Self {
            name: name.to_owned(),
            current,
            endpoints: credentials.with_scheme(&context.endpoints),
            tls_ca: path(&credentials.tls_ca),
            tls_cert: path(&credentials.tls_cert),
            tls_key: path(&credentials.tls_key),
            tls_server_name: credentials.tls_server_name.clone(),
            token_file: path(&credentials.token_file),
            has_saved_token: !credentials.token.is_empty(),
            allow_plaintext_token: credentials.allow_plaintext_token == Some(true),
        }
    }

    fn credentials(&self) -> String {
        let kinds = [
            ("CA", self.tls_ca.is_some()),
            ("client certificate", self.tls_cert.is_some()),
            ("token file", self.token_file.is_some()),
            ("saved token", self.has_saved_token),
            ("plaintext allowed", self.allow_plaintext_token),
        ];
        let kinds: Vec<_> = kinds.into_iter().filter_map(|(kind, is_set)| is_set.then_some(kind)).collect();
        if kinds.is_empty() { "none".to_owned() } else { kinds.join(", ") }
    }
}

impl Row for ContextView {
    const COLUMNS: &'static [&'static str] = &["current", "name", "endpoints", "credentials"];

    fn cells(&self) -> Vec<String> {
        vec![if self.current { "*" } else { "" }.to_owned(), self.name.clone(), self.endpoints.join(","), self.credentials()]
    }
}

/// Runs `cairn context`.
///
/// # Errors
/// If the context or the file is invalid, or the file cannot be written.
pub fn run(command: &ContextCommand, options: &GlobalOptions) -> anyhow::Result<()> {
    match command {
        ContextCommand::Add { name, select, force } => add(name, *select, *force, options),
        ContextCommand::Use { name, .. } => select(name.as_deref(), options),
        ContextCommand::Ls => list(options),
        ContextCommand::Rm { name } => remove(name, options),
    }
}

fn add(name: &str, select: bool, force: bool, options: &GlobalOptions) -> anyhow::Result<()> {
    if options.endpoints_origin.is_none() {
        return Err(ExitError::new(Exit::Usage, "a context needs --endpoints HOST:PORT, or CAIRN_ENDPOINTS").into());
    }
    let context = Context { endpoints: options.endpoints.clone(), credentials: for_saving(options.credentials.clone())? };
    // This checks the addresses and reads the files, but does not connect.
    context.credentials.builder()?.endpoints(context.endpoints.iter().cloned()).build()?;
    let mut view = ContextView::of(name, &context, false);
    let path = Contexts::edit(|contexts| {
        if contexts.all.insert(name.to_owned(), context).is_some() && !force {
            return Err(ExitError::input(format!("context {name:?} exists; pass --force to replace it")));
        }
        if select {
            contexts.current = Some(name.to_owned());
        }
        view.current = contexts.current.as_deref() == Some(name);
        Ok(())
    })?;
    let saved = format!("Saved context {name} in {} (credentials: {}).", path.display(), view.credentials());
    let next = if view.current {
        warn_about_variables(Some(name));
        "It is the current context.".to_owned()
    } else {
        format!("Select it with `cairn context use {name}` or `--context {name}`.")
    };
    options.output.record_or_lines(&view, &[saved, next])
}

/// Makes the paths absolute, and drops a token that a token file overrides.
fn for_saving(mut credentials: Credentials) -> Result<Credentials, ExitError> {
    if credentials.token_file.is_some() {
        credentials.token = "".into();
    }
    let Credentials { tls_ca, tls_cert, tls_key, token_file, .. } = &mut credentials;
    for path in [tls_ca, tls_cert, tls_key, token_file].into_iter().flatten() {
        *path = persistent_path(path)?;
    }
    Ok(credentials)
}

/// Symlinks are kept, because rotation often replaces them.
fn persistent_path(path: &Path) -> Result<PathBuf, ExitError> {
    if path.to_str().is_some_and(is_token) {
        return Err(ExitError::input("a token was given in place of a file; put it into a file, or into CAIRN_TOKEN"));
    }
    let refused = |reason: &str| ExitError::input(format!("{} cannot be saved in a context: {reason}", path.display()));
    let absolute = std::path::absolute(path).map_err(|error| refused(&error.to_string()))?;
    let found = absolute.metadata().map_err(|error| refused(&error.to_string()))?;
    if !found.is_file() || ["/dev/fd", "/dev/stdin", "/proc"].iter().any(|dir| absolute.starts_with(dir)) {
        return Err(refused("it is not a regular file that later commands can read"));
    }
    if absolute.to_str().is_none() {
        return Err(refused("its path is not UTF-8"));
    }
    Ok(absolute)
}

fn select(name: Option<&str>, options: &GlobalOptions) -> anyhow::Result<()> {
    let mut message = "No context is current.".to_owned();
    Contexts::edit(|contexts| {
        if let Some(name) = name {
            message = format!("The current context is {name}, at {}.", contexts.get(name)?.endpoints.join(", "));
        }
        contexts.current = name.map(str::to_owned);
        Ok(())
    })?;
    warn_about_variables(name);
    options.output.record_or_lines(&serde_json::json!({ "current": name }), &[message])
}

fn list(options: &GlobalOptions) -> anyhow::Result<()> {
    let contexts = Contexts::read()?;
    let current = contexts.current.as_deref();
    if let Some(Err(missing)) = current.map(|name| contexts.get(name)) {
        eprint_line(format_args!("cairn: warning: {missing}"));
    }
    warn_about_variables(current);
    let views = contexts.all.iter().map(|(name, context)| ContextView::of(name, context, current == Some(name.as_str())));
    options.output.rows(&Vec::from_iter(views))
}

fn remove(name: &str, options: &GlobalOptions) -> anyhow::Result<()> {
    let mut was_current = false;
    Contexts::edit(|contexts| {
        contexts.get(name)?;
        contexts.all.remove(name);
        was_current = contexts.current.take_if(|current| current == name).is_some();
        Ok(())
    })?;
    let message = format!("Removed context {name}.{}", if was_current { " No context is current." } else { "" });
    options.output.record_or_lines(&serde_json::json!({ "removed": name, "was_current": was_current }), &[message])
}

/// Says so if commands in this shell will not use the `current` context.
fn warn_about_variables(current: Option<&str>) {
    let named = std::env::var(context::VARIABLE).ok().filter(|name| !name.is_empty());
    let has_endpoints = std::env::var_os("CAIRN_ENDPOINTS").is_some();
    if has_endpoints && named.is_some() {
        eprint_line(format_args!("cairn: warning: {} and CAIRN_ENDPOINTS are both set; unset one", context::VARIABLE));
    } else if has_endpoints && current.is_some() {
        eprint_line(format_args!("cairn: warning: CAIRN_ENDPOINTS is set, so commands use no context until you unset it"));
    } else if let Some(name) = named.filter(|name| current != Some(name.as_str())) {
        eprint_line(format_args!("cairn: warning: {} is set, so commands use context {name:?}", context::VARIABLE));
    }
}
