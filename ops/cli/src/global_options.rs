//! Global command-line options.

use std::time::Duration;

use cairn_api::command_line::{shell_quoted, with_values};
use cairn_node::internals::times;
use clap::Args;

use crate::client::credentials::Credentials;
use crate::context;
use crate::output::Format;
use crate::text::values;

/// The client addresses of `cairn dev`.
const DEFAULT_ENDPOINTS: &str = "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103";

const DEFAULT_DEADLINE: &str = "30s";

/// Options common to all commands.
// `display_order` lists them after a subcommand's own options. Each help line must fit 80 columns.
#[derive(Clone, Debug, Args)]
pub struct GlobalOptions {
    /// Nodes, comma-separated.
    #[arg(
        long,
        global = true,
        env = "CAIRN_ENDPOINTS",
        value_delimiter = ',',
        value_parser = values::address,
        default_value = DEFAULT_ENDPOINTS,
        value_name = "HOST:PORT",
        hide_default_value = true,
        hide_env_values = true,
        display_order = 100
    )]
    pub endpoints: Vec<String>,
    /// Output format: table or json.
    #[arg(
        short,
        long,
        global = true,
        env = "CAIRN_OUTPUT",
        value_enum,
        ignore_case = true,
        default_value_t,
        value_name = "FORMAT",
        hide_env = true,
        hide_possible_values = true,
        display_order = 101
    )]
    pub output: Format,
    /// Total time to retry a request.
    #[arg(
        long,
        global = true,
        env = "CAIRN_DEADLINE",
        value_parser = times::duration,
        default_value = DEFAULT_DEADLINE,
        value_name = "DURATION",
        hide_env = true,
        display_order = 102
    )]
    pub deadline: Duration,
    /// The context to use instead of the current one.
    #[arg(long, global = true, hide = true, env = context::VARIABLE, value_name = "NAME")]
    pub context: Option<String>,
    /// How to secure connections.
    #[command(flatten)]
    pub credentials: Credentials,
    /// The flag or variable that gave the endpoints, if one did.
    #[arg(skip)]
    pub endpoints_origin: Option<&'static str>,
    /// Whether `context` is from the command line, and not from its variable.
    #[arg(skip)]
    pub has_context_flag: bool,
    /// The variable that gave the token, if one did.
    #[arg(skip)]
    pub token_variable: Option<&'static str>,
    /// The context that gave the endpoints, if one did.
    #[arg(skip)]
    pub applied: Option<context::Applied>,
}

/// The default of `--deadline`.
pub fn default_deadline() -> Duration {
    times::duration(DEFAULT_DEADLINE).expect("it is a duration")
}

impl GlobalOptions {
    /// Removes `https://`, and the empty endpoints that extra commas leave. A list without any address is left for the client to
    /// reject.
    pub fn normalize_endpoints(&mut self) {
        for endpoint in &mut self.endpoints {
            *endpoint = self.credentials.take_scheme(endpoint).to_owned();
        }
        if self.endpoints.iter().any(|endpoint| !endpoint.is_empty()) {
            self.endpoints.retain(|endpoint| !endpoint.is_empty());
        }
    }

    /// Timeout for one step: the deadline divided by `part`. A deadline below the default counts as the default.
    pub fn part_of_deadline(&self, part: u32) -> Duration {
        self.deadline.max(default_deadline()) / part
    }

    /// A command line to paste. It repeats the flag that chose the cluster, or it could act on another one.
    pub fn suggest(&self, command: &str, values: &[&str]) -> String {
        let cluster = match &self.context {
            Some(context) if self.has_context_flag => format!(" --context {}", shell_quoted(context)),
            _ if self.endpoints_origin == Some("--endpoints") => {
                format!(" --endpoints {}", shell_quoted(&self.endpoints.join(",")))
            }
            _ => String::new(),
        };
        format!("cairn{cluster} {}", with_values(command, values))
    }

    /// Describes the endpoints for connection errors, with a hint on how to change them.
    pub fn cluster(&self) -> String {
        let endpoints = self.endpoints.join(", ");
        match &self.applied {
            Some(context) => format!("the cluster at {endpoints} (context {:?}; see `cairn context ls`)", context.name),
            None => format!("the cluster at {endpoints} (set --endpoints or CAIRN_ENDPOINTS, or start one with `cairn dev`)"),
        }
    }
}
