//! `cairn config`: prints a node's effective settings and their sources.

use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use cairn_node::internals::DualStackNetwork;
use cairn_node::{ListenSettings, Settings};
use clap::{Args, Subcommand};

use crate::exit::ExitError;
use crate::output::{Format, Row, eprint_line, line, plain};
use crate::process::{logging, memory_limit};
use crate::settings::{self, Effective, Flag, Loaded, PROBLEMS_MAX, Problem, Sources};
use crate::text::values;

/// Footer of the help of the commands that load settings.
pub const PRECEDENCE_HELP: &str = "\
Flags override variables, which override the file: CAIRN_PEERS for --peers,
CAIRN_LISTEN__CLIENT for listen.client. `cairn config default` lists all keys.";

/// Subcommands of `cairn config`.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Validate settings and print each value with its source.
    #[command(after_help = PRECEDENCE_HELP)]
    Check(SettingsArguments),
    /// Print the default settings file, with comments.
    Default,
}

/// Flags that select or override a node's settings.
#[derive(Debug, Args)]
pub struct SettingsArguments {
    /// TOML settings file.
    #[arg(long, env = "CAIRN_CONFIG", hide_env_values = true, value_name = "FILE", value_parser = values::path_parser())]
    config: Option<PathBuf>,
    /// Data directory.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Cluster name, the same on every node.
    #[arg(long, value_name = "NAME")]
    cluster_name: Option<String>,
    /// Peer addresses of all nodes, comma-separated.
    #[arg(long, value_name = "HOST[:PORT]")]
    peers: Vec<String>,
    /// Name or IP at which others reach this node.
    #[arg(long, value_name = "HOST")]
    advertise_host: Option<String>,
    /// Serve anyone, without auth.file.
    #[arg(long)]
    allow_anonymous: bool,
    /// Keep data in memory and lose it on exit (tests).
    #[arg(long, conflicts_with = "data_dir")]
    in_memory: bool,
    /// Allow a non-loopback peer port without a secret.
    #[arg(long)]
    insecure: bool,
    /// Wait to be added to an existing cluster.
    #[arg(long)]
    join: bool,
    /// Override a setting (repeatable).
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = key_value)]
    set: Vec<(String, String)>,
}

fn key_value(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("expected KEY=VALUE".to_owned()),
    }
}

impl SettingsArguments {
    /// Merges all layers, validates the result, and adds the available memory.
    ///
    /// # Errors
    /// Lists the problems, one per line.
    pub fn load(&self) -> anyhow::Result<Loaded<Settings>> {
        self.load_with(|_| {})
    }

    /// Like [`Self::load`], with a change before the validation.
    ///
    /// # Errors
    /// Lists the problems, one per line.
    pub fn load_with(&self, change: impl FnOnce(&mut Settings)) -> anyhow::Result<Loaded<Settings>> {
        let mut loaded: Loaded<Settings> = settings::load(&self.sources()?).map_err(|problems| invalid_settings(&problems))?;
        listen_on_all_interfaces(&mut loaded);
        change(&mut loaded.settings);
        let found = [loaded.settings.validate(), loaded.settings.validate_reserve()].concat();
        let mut problems: Vec<_> = found
            .iter()
            .take(PROBLEMS_MAX + 1)
            .map(|problem| {
                let located = loaded.problem(&problem.key, &problem.reason);
                match problem.beside {
                    // The key has its default value and conflicts with another key: point to that one.
                    Some(beside) if located.location.is_empty() => {
                        Problem { location: loaded.problem(beside, "").location, ..located }
                    }
                    _ => located,
                }
            })
            .collect();
        // An embedded node may omit the data directory. A server without one would silently lose acknowledged writes.
        match (&loaded.settings.data_dir, self.in_memory) {
            (None, false) => problems.push(loaded.problem("data_dir", "not set: specify a data directory (--data-dir DIR)")),
            (Some(_), true) => problems.push(loaded.problem("data_dir", "cannot be used with --in-memory")),
            (None, true) | (Some(_), false) => {}
        }
        problems.extend(resolve_data_dir(&mut loaded).err());
        // Logging is set up by the binary, so `cairn-node` cannot validate the filter.
        if let Err(error) = logging::filter(&loaded.settings.telemetry) {
            problems.push(loaded.problem("telemetry.filter", error.to_string()));
        }
        if problems.is_empty() {
            loaded.settings.apply_advertise_host();
            let Settings { data_dir, storage, memory, .. } = &mut loaded.settings;
            let has_unset_size =
                storage.memtable_bytes.is_none() || storage.table_cache_bytes.is_none() || storage.heads_cached_max.is_none();
            // A node without a data directory needs its memory for the data.
            memory.available_bytes = memory_limit::available_bytes().filter(|_| data_dir.is_some() && has_unset_size);
            return Ok(loaded);
        }
        // An ignored variable may be the cause.
        problems.append(&mut loaded.warnings);
        Err(invalid_settings(&problems))
    }

    /// Whether `--set` names `key`.
    pub fn sets(&self, key: &str) -> bool {
        self.set.iter().any(|(found, _)| found == key)
    }

    /// The flags that select the same settings in another command, with absolute paths. Without `--data-dir` and `--join`.
    pub fn flags(&self) -> Vec<String> {
        let mut flags = Vec::new();
        if let Some(file) = &self.config {
            let file = std::path::absolute(file).unwrap_or_else(|_| file.clone());
            flags.extend(["--config".to_owned(), file.display().to_string()]);
        }
        flags.extend(self.discovery_flags().flat_map(|(name, _, value)| [name.to_owned(), value]));
        flags.extend(self.allow_anonymous.then(|| "--allow-anonymous".to_owned()));
        flags.extend(self.insecure.then(|| "--insecure".to_owned()));
        flags.extend(self.set.iter().flat_map(|(key, value)| ["--set".to_owned(), format!("{key}={value}")]));
        flags
    }

    /// The name, key and value of each flag of the `discovery` section that is present.
    fn discovery_flags(&self) -> impl Iterator<Item = (&'static str, &'static str, String)> {
        let flags = [
            ("--cluster-name", "discovery.cluster_name", self.cluster_name.clone()),
            ("--peers", "discovery.peers", (!self.peers.is_empty()).then(|| self.peers.join(","))),
            ("--advertise-host", "discovery.advertise_host", self.advertise_host.clone()),
        ];
        flags.into_iter().filter_map(|(name, key, value)| Some((name, key, value?)))
    }

    fn sources(&self) -> anyhow::Result<Sources> {
        let mut flags: Vec<_> = self
            .set
            .iter()
            .map(|(key, value)| Flag { key: key.clone(), value: value.clone(), name: format!("--set {key}") })
            .collect();
        let mut named = |key: &str, value: String, name: &str| {
            flags.push(Flag { key: key.to_owned(), value, name: name.to_owned() });
        };
        if let Some(dir) = &self.data_dir {
            let text = dir.to_str().ok_or_else(|| anyhow!(ExitError::input("--data-dir: the path is not UTF-8")))?;
            named("data_dir", toml::Value::String(text.to_owned()).to_string(), "--data-dir");
        }
        for (name, key, value) in self.discovery_flags() {
            named(key, toml::Value::String(value).to_string(), name);
        }
        if self.allow_anonymous {
            named("auth.allow_anonymous", "true".to_owned(), "--allow-anonymous");
        }
        if self.insecure {
            named("insecure", "true".to_owned(), "--insecure");
        }
        if self.join {
            named("cluster.join", "true".to_owned(), "--join");
        }
        let as_text = |text: OsString| text.to_string_lossy().into_owned();
        let variables = std::env::vars_os().map(|(name, value)| (as_text(name), as_text(value))).collect();
        Ok(Sources { file: self.config.clone(), variables, flags })
    }
}

/// With peers, moves the listeners that nothing has set from loopback to all interfaces.
fn listen_on_all_interfaces(loaded: &mut Loaded<Settings>) {
    let discovery = &loaded.settings.discovery;
    if !discovery.is_enabled() {
        return;
    }
    let is_ipv6 = discovery.advertise_host.as_ref().is_some_and(|host| host.trim_matches(['[', ']']).parse::<Ipv6Addr>().is_ok());
    let any = if is_ipv6 { IpAddr::from(Ipv6Addr::UNSPECIFIED) } else { Ipv4Addr::UNSPECIFIED.into() };
    let is_default = ["listen.client", "listen.peer", "listen.http"].map(|key| loaded.is_default(key));
    let ListenSettings { client, peer, http, .. } = &mut loaded.settings.listen;
    for (address, _) in [client, peer, http].into_iter().zip(is_default).filter(|(_, is_default)| *is_default) {
        let port = address.parse::<SocketAddr>().expect("the default is an IP address").port();
        *address = SocketAddr::new(any, port).to_string();
    }
}

/// The network for the listeners that [`listen_on_all_interfaces`] has put on IPv4, in case the advertised name means IPv6.
pub fn dual_stack(loaded: &Loaded<Settings>) -> Option<DualStackNetwork> {
    let Settings { discovery, listen, .. } = &loaded.settings;
    let all = [("listen.client", &listen.client), ("listen.peer", &listen.peer), ("listen.http", &listen.http)];
    let wildcards = all.into_iter().filter(|(key, address)| loaded.is_default(key) && address.starts_with("0.0.0.0:"));
    let advertised = || loaded.settings.peer_address().rsplit_once(':').map(|(host, _)| host.trim_matches(['[', ']']).to_owned());
    Some(DualStackNetwork {
        advertised_host: discovery.advertise_host.clone().or_else(advertised)?,
        wildcards: wildcards.map(|(_, address)| address.clone()).collect(),
    })
}

/// Fills in the sizes that the node would derive, to show them.
fn show_store_memory(loaded: &mut Loaded<Settings>) {
    const BUDGET: &str = "memory.store_bytes";
    let (sizes, Settings { storage, memory, .. }) = (loaded.settings.store_memory(), &mut loaded.settings);
    (memory.store_bytes, storage.memtable_bytes) = (sizes.budget_bytes, Some(sizes.memtable_bytes));
    (storage.table_cache_bytes, storage.heads_cached_max) = (Some(sizes.block_cache_bytes), Some(sizes.heads_max));
    if sizes.budget_bytes.is_some() {
        let keys = ["storage.memtable_bytes", "storage.table_cache_bytes", "storage.heads_cached_max"];
        loaded.derived.extend(keys.map(|key| (key, BUDGET)).into_iter().chain([(BUDGET, "available memory")]));
    }
}

/// Expands `~` in `data_dir` and makes it absolute, so that the operator sees which directory is meant.
fn resolve_data_dir(loaded: &mut Loaded<Settings>) -> Result<(), Problem> {
    let Some(written) = loaded.settings.data_dir.clone().filter(|dir| !dir.as_os_str().is_empty()) else { return Ok(()) };
    let expanded = values::in_home(&written);
    // A node whose data is in a directory literally named `~` must not start with an empty one.
    let is_literal = expanded.as_ref() != Ok(&written) && has_files(&written);
    let dir = if is_literal { written } else { expanded.map_err(|message| loaded.problem("data_dir", message))? };
    let dir = std::path::absolute(dir).map_err(|error| loaded.problem("data_dir", error.to_string()))?;
    if is_literal {
        let message = format!(
            "using {}, which already holds data, instead of the home directory; stop the node and move it, or write that path",
            dir.display()
        );
        loaded.warnings.push(loaded.problem("data_dir", message));
    }
    loaded.settings.data_dir = Some(dir);
    Ok(())
}

fn has_files(dir: &Path) -> bool {
    dir.read_dir().map_or_else(|_| dir.exists(), |mut entries| entries.next().is_some())
}

fn invalid_settings(problems: &[Problem]) -> anyhow::Error {
    let mut lines: Vec<_> = problems.iter().take(PROBLEMS_MAX).map(ToString::to_string).collect();
    lines.extend((problems.len() > PROBLEMS_MAX).then(|| "there are more problems; correct these first".to_owned()));
    anyhow!(ExitError::input(lines.join("\n")))
}

impl Row for Effective {
    const COLUMNS: &'static [&'static str] = &["key", "value", "source"];

    fn cells(&self) -> Vec<String> {
        vec![self.key.clone(), plain(&self.value), self.source.clone()]
    }
}

/// Runs `cairn config`.
///
/// # Errors
/// Lists every invalid setting.
pub fn run(command: &ConfigCommand, output: Format) -> anyhow::Result<()> {
    match command {
        ConfigCommand::Check(arguments) => {
            let mut loaded = arguments.load()?;
            show_store_memory(&mut loaded);
            let in_files = loaded.settings.check_files();
            if !in_files.is_empty() {
                let problems: Vec<_> = in_files.iter().map(|problem| loaded.problem(&problem.key, &problem.reason)).collect();
                return Err(invalid_settings(&problems));
            }
            for warning in &loaded.warnings {
                eprint_line(format_args!("cairn: warning: {warning}"));
            }
            output.rows(&loaded.effective())
        }
        ConfigCommand::Default => match output {
            Format::Table => line(format_args!("{}", DEFAULT_FILE.trim_end())),
            Format::Json => output.record(&Settings::default()),
        },
    }
}

/// The commented default settings file. The path is a symbolic link, so that `cargo package` copies the file into the crate.
const DEFAULT_FILE: &str = include_str!("../../data/cairn.toml");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_file_sets_every_setting_to_its_default() {
        let table: toml::Table = toml::from_str(DEFAULT_FILE).expect("the file is TOML");
        let settings: Settings = toml::from_str(DEFAULT_FILE).expect("the file holds settings");
        assert_eq!(settings, Settings::default());
        let mut missing = Vec::new();
        let defaults = toml::Table::try_from(Settings::default()).expect("settings are plain data");
        missing_from(&table, &defaults, "", &mut missing);
        assert_eq!(missing, [""; 0]);
        // These are only shown, because setting them would override the memory budget.
        let sizes = settings.store_memory();
        let shown = [
            format!("memtable_bytes = {}", sizes.memtable_bytes),
            format!("table_cache_bytes = {}", sizes.block_cache_bytes),
            format!("heads_cached_max = {}", sizes.heads_max),
        ];
        for line in shown {
            assert!(DEFAULT_FILE.contains(&format!("\n# {line}\n")), "{line}");
        }
    }

    #[test]
    fn every_setting_in_the_default_file_has_a_comment() {
        let mut above = "";
        for text in DEFAULT_FILE.lines() {
            let setting = text.trim_start_matches("# ").split_once(" = ").is_some_and(|(key, _)| !key.contains(' '));
            if setting {
                assert!(above.starts_with("# "), "{text}: no comment above it");
            }
            above = text;
        }
    }

    #[test]
    fn founders_example_is_valid_when_uncommented() {
        let (before, founder) = DEFAULT_FILE.split_once("# [[cluster.founders]]\n").expect("a section to uncomment");
        let text = format!("{before}[[cluster.founders]]\n{}", founder.replacen("# ", "", 3));
        let settings: Settings = toml::from_str(&text).expect("the file holds settings");
        assert_eq!(settings.cluster.founders.len(), 1);
        assert_eq!(Settings { cluster: Settings::default().cluster, ..settings }, Settings::default());
    }

    fn missing_from(table: &toml::Table, defaults: &toml::Table, at: &str, missing: &mut Vec<String>) {
        for (key, value) in defaults {
            match (table.get(key), value) {
                (Some(toml::Value::Table(inner)), toml::Value::Table(defaults)) => {
                    missing_from(inner, defaults, &format!("{at}{key}."), missing);
                }
                (Some(_), _) => {}
                // An explicit empty array would conflict with the `[[...]]` sections that a user adds.
                (None, toml::Value::Array(none)) if none.is_empty() => {}
                (None, _) => missing.push(format!("{at}{key}")),
            }
        }
    }
}
