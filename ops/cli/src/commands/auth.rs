//! `cairn auth token`: makes a token, and prints its entry for `auth.file`.
//!
//! The token goes only into its file, so it stays out of terminals and logs, and the output can be appended to `auth.file`.

use std::fs::{self, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Args, Subcommand};
use rand::TryRng;
use rand::rngs::SysRng;
use serde::Serialize;

use crate::exit::ExitError;
use crate::output::{Format, eprint_line};

/// Footer of `cairn auth --help`.
pub const HELP: &str = "\
Client commands send the token in CAIRN_TOKEN, or take these options:
  --token-file <FILE>      The token's file [env: CAIRN_TOKEN_FILE]
  --allow-plaintext-token  Send it even without TLS";

/// Lets secret scanners recognize a token.
const TOKEN_PREFIX: &str = "cairn_";

/// Whether `text` has the form of the tokens that this command makes.
pub fn is_token(text: &str) -> bool {
    text.trim()
        .strip_prefix(TOKEN_PREFIX)
        .is_some_and(|rest| rest.len() == 64 && rest.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Subcommands of `cairn auth`.
#[derive(Debug, Subcommand)]
pub enum AuthCommand {
    /// Write a new token to a file, and print its entry for auth.file.
    Token(TokenArguments),
}

/// Arguments of `cairn auth token`.
#[derive(Debug, Args)]
pub struct TokenArguments {
    /// The principal's name.
    #[arg(value_parser = name)]
    name: String,
    /// The file to create for the token.
    #[arg(long, value_name = "FILE")]
    token_file: PathBuf,
    #[command(flatten)]
    grants: Grants,
}

#[derive(Debug, Args, Serialize)]
struct Grants {
    /// Allow reading ids with this prefix; '' is all.
    #[arg(long, value_name = "PREFIX", value_parser = prefix)]
    read: Vec<String>,
    /// Allow reading and writing them.
    #[arg(long, value_name = "PREFIX", value_parser = prefix)]
    write: Vec<String>,
    /// Allow writing them with original times and writers.
    #[arg(long, value_name = "PREFIX", value_parser = prefix)]
    import: Vec<String>,
    /// Allow deleting their events and snapshots.
    #[arg(long, value_name = "PREFIX", value_parser = prefix)]
    delete: Vec<String>,
    /// Allow joining this consumer group.
    #[arg(long, value_name = "GROUP", value_parser = group)]
    consume: Vec<String>,
    /// Grant monitor, backup or admin.
    #[arg(long = "role", value_name = "ROLE", value_delimiter = ',', value_parser = ["monitor", "backup", "admin"], hide_possible_values = true)]
    roles: Vec<String>,
}

fn group(text: &str) -> Result<String, &'static str> {
    let is_valid = !text.is_empty() && !text.strip_suffix('*').unwrap_or(text).contains('*');
    is_valid.then(|| text.to_owned()).ok_or("expected the name of a group, or its start and a `*`")
}

fn name(text: &str) -> Result<String, &'static str> {
    if text == "anonymous" {
        return Err("the name is reserved for callers without a token");
    }
    let is_plain = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    is_plain.then(|| text.to_owned()).ok_or("use only ASCII letters, digits, `-` and `_`")
}

fn prefix(text: &str) -> Result<String, &'static str> {
    if text.contains(char::is_control) {
        return Err("it has a control character: write that prefix into auth.file yourself");
    }
    if text.ends_with('*') {
        Err("it is a prefix and not a pattern: remove the `*`; '' matches every id")
    } else {
        Ok(text.to_owned())
    }
}

#[derive(Serialize)]
struct Entry<'a> {
    principal: &'a str,
    tokens: [String; 1],
    #[serde(flatten)]
    grants: &'a Grants,
}

impl Entry<'_> {
    /// Begins with an empty line, in case the file that it is appended to does not end with a line break.
    fn toml_lines(&self) -> Vec<String> {
        let Grants { read, write, import, delete, consume, roles } = self.grants;
        let lists = [
            ("tokens", &self.tokens[..]),
            ("read", read),
            ("write", write),
            ("import", import),
            ("delete", delete),
            ("consume", consume),
            ("roles", roles),
        ];
        let lists = lists.into_iter().filter(|(_, list)| !list.is_empty());
        let lists = lists.map(|(key, list)| format!("{key} = {}", toml::Value::from(list.to_vec())));
        [String::new(), format!("[principals.{}]", self.principal)].into_iter().chain(lists).collect()
    }
}

/// Runs `cairn auth`.
///
/// # Errors
/// If the token's file exists or cannot be written.
pub fn run(command: &AuthCommand, output: Format) -> anyhow::Result<()> {
    let AuthCommand::Token(TokenArguments { name, token_file, grants }) = command;
    let mut random = [[0; 16]; 2];
    SysRng.try_fill_bytes(random.as_flattened_mut()).context("read the operating system's random source")?;
    let [high, low] = random.map(u128::from_be_bytes);
    let token = format!("{TOKEN_PREFIX}{high:032x}{low:032x}");
    create(token_file, &token)?;
    eprint_line(format_args!("cairn: wrote the token to {}; add its entry to auth.file on every node", token_file.display()));
    let entry = Entry { principal: name, tokens: [cairn_node::internals::token_hash(&token)], grants };
    output.record_or_lines(&entry, &entry.toml_lines())
}

fn create(path: &Path, token: &str) -> anyhow::Result<()> {
    let created = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let mut file = created.map_err(|error| match error.kind() {
        // A running client would switch to a token that no node knows yet.
        ErrorKind::AlreadyExists => ExitError::input(format!(
            "{} exists: write the new token to another file, and move it there once every node accepts it",
            path.display()
        )),
        _ => ExitError::input(format!("cannot create {}: {error}", path.display())),
    })?;
    let written = file.write_all(format!("{token}\n").as_bytes()).and_then(|()| file.sync_all());
    written.inspect_err(|_| drop(fs::remove_file(path))).with_context(|| format!("write {}", path.display()))
}
