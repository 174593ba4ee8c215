//! The settings of the web console.

use serde::{Deserialize, Serialize};

/// The read-only web console on the HTTP port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ConsoleSettings {
    /// Show journals to callers without credentials on any address: all of them without `auth.file`, and otherwise those that
    /// `[anonymous]` may read. Default: false, which requires a loopback listener and a loopback `Host` header.
    pub show_journals: bool,
}
