//! The options that all commands share.

use std::convert::Infallible;
use std::time::Duration;

use clap::Args;

use crate::output::Format;

/// Where the nodes of `cairn dev` listen for clients.
const DEFAULT_ENDPOINTS: &str = "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103";

const DEFAULT_DEADLINE: &str = "30s";

/// What all commands share.
#[derive(Clone, Debug, Args)]
pub struct Shared {
    /// Client addresses of the cluster; one that answers is enough.
    #[arg(
        long,
        global = true,
        env = "CAIRN_ENDPOINTS",
        value_delimiter = ',',
        value_parser = trimmed,
        default_value = DEFAULT_ENDPOINTS,
        value_name = "HOST:PORT,..",
        help_heading = "Common options"
    )]
    pub endpoints: Vec<String>,
    /// How results look: a table for people, JSON for programs.
    #[arg(
        short,
        long,
        global = true,
        env = "CAIRN_OUTPUT",
        value_enum,
        default_value_t,
        value_name = "FORMAT",
        help_heading = "Common options"
    )]
    pub output: Format,
    /// How long one request is tried again before its outcome is given up as unknown or unavailable. On a slow link raise it: one try
    /// to send events or a snapshot has a sixth of it, and 5s at least.
    #[arg(
        long,
        global = true,
        env = "CAIRN_DEADLINE",
        value_parser = humantime::parse_duration,
        default_value = DEFAULT_DEADLINE,
        value_name = "DURATION",
        help_heading = "Common options"
    )]
    pub deadline: Duration,
}

/// Lists are written with spaces, too. An endpoint is checked by who uses it.
#[expect(clippy::unnecessary_wraps, reason = "so a parser of values is made")]
fn trimmed(endpoint: &str) -> Result<String, Infallible> {
    Ok(endpoint.trim().to_owned())
}

/// What `--deadline` is unless it is given.
pub fn default_deadline() -> Duration {
    humantime::parse_duration(DEFAULT_DEADLINE).expect("it is a duration")
}

impl Shared {
    /// The time of a step: this part of the deadline, and no less than of the default one.
    pub fn part_of_deadline(&self, part: u32) -> Duration {
        self.deadline.max(default_deadline()) / part
    }

    /// Where the cluster should be, for whoever does not find it there.
    pub fn cluster(&self) -> String {
        format!(
            "the cluster at {} (--endpoints or CAIRN_ENDPOINTS says where, `cairn dev` starts one)",
            self.endpoints.join(", ")
        )
    }
}
