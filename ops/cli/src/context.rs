//! Named contexts: a cluster's endpoints and credentials, kept in a file.
//!
//! Invariants
//! - A flag wins over a variable, and both win over the current context. Two flags or two variables that name a cluster conflict.
//! - A context applies with its endpoints or not at all, so its credentials never go to endpoints that were given elsewhere.
//! - A command that names no context and has its endpoints, or needs none, does not read the file.

pub(crate) mod file;

use crate::client::credentials::Credentials;
use crate::exit::{Exit, ExitError};
use crate::global_options::GlobalOptions;
use crate::output::eprint_line;
use file::Contexts;

/// The variable of `--context`.
pub const VARIABLE: &str = "CAIRN_CONTEXT";

/// How to reach one cluster.
#[derive(Clone, Debug, Default)]
pub struct Context {
    /// Client addresses, as `host:port`. Never empty.
    pub endpoints: Vec<String>,
    /// All paths are absolute.
    pub credentials: Credentials,
}

/// The context that a command uses.
#[derive(Clone, Debug)]
pub struct Applied {
    /// Its name.
    pub name: String,
    /// Whether the token or the client certificate is the context's.
    pub supplied_identity: bool,
}

/// Checks a context's name.
pub fn name(text: &str) -> Result<String, &'static str> {
    let is_plain = text.starts_with(char::is_alphanumeric) && text.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
    is_plain.then(|| text.to_owned()).ok_or("a name starts with a letter or a digit, and may also have `-`, `_` and `.`")
}

/// Fills in what the flags and variables leave open from the named context, or else from the current one. With
/// `needs_flag`, only `--context` may select one.
///
/// # Errors
/// If a context and endpoints conflict, the flag is needed, or the file is invalid or has no such context.
pub fn apply(options: &mut GlobalOptions, needs_flag: bool) -> Result<(), ExitError> {
    // An empty variable counts as unset. An empty flag is a mistake, such as a script's unset variable.
    let named = options.context.as_deref().filter(|name| options.has_context_flag || !name.is_empty());
    if let Some(origin) = options.endpoints_origin {
        let Some(name) = named else { return Ok(()) };
        if options.has_context_flag {
            return Err(ExitError::new(Exit::Usage, "--context and --endpoints both name a cluster; pass only one"));
        }
        if origin != "--endpoints" {
            let message = format!("{VARIABLE} and {origin} both name a cluster; unset one, or pass --context or --endpoints");
            return Err(ExitError::new(Exit::Usage, message));
        }
        Contexts::read()?.get(name)?;
        eprint_line(format_args!("cairn: warning: {origin} is set, so context {name:?} and its credentials are not used"));
        return Ok(());
    }
    let contexts = Contexts::read()?;
    let Some(name) = named.or(contexts.current.as_deref()) else { return Ok(()) };
    let context = contexts.get(name)?;
    if needs_flag && !options.has_context_flag {
        let message = format!("this command uses context {name:?} only if you name it: pass --context {name}, or --endpoints");
        return Err(ExitError::new(Exit::Usage, message));
    }
    if let Some(variable) = options.token_variable.filter(|_| context.credentials.has_token()) {
        eprint_line(format_args!(
            "cairn: warning: {variable} replaces the token of context {name:?}; unset it, or pass --context {name}"
        ));
    }
    options.endpoints.clone_from(&context.endpoints);
    let supplied_identity = options.credentials.fill_from(&context.credentials);
    options.applied = Some(Applied { name: name.to_owned(), supplied_identity });
    Ok(())
}
