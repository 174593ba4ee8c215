//! The settings of the web console.

use serde::{Deserialize, Serialize};

/// The read-only web console on the HTTP port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ConsoleSettings {
    /// Serve the console. The probes and `/metrics` do not depend on it. Default: true.
    pub enabled: bool,
    /// Show journals to callers without credentials: all of them without `auth.file`, and otherwise those that `[anonymous]` may
    /// read. Default: false, which requires a token with `auth.file`, and the node's console key without it.
    pub show_journals: bool,
}

impl Default for ConsoleSettings {
    fn default() -> Self {
        Self { enabled: true, show_journals: false }
    }
}
