//! The settings of access control.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Access control for clients, and the file that holds the cluster secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct AuthSettings {
    /// The file that lists the principals and their grants. It is reloaded when it changes, and requires a cluster secret.
    /// Default: none, which lets anyone who can reach the client port do everything.
    pub file: Option<PathBuf>,
    /// A file of cluster secrets, one per line, in place of `cluster.secret`. The first is used and all are accepted. It is
    /// reloaded when it changes. Default: none.
    pub cluster_secret_file: Option<PathBuf>,
    /// Accept tokens on connections without TLS, as behind a proxy that terminates it. Default: false.
    pub allow_plaintext_tokens: bool,
    /// Lets a node serve clients beyond loopback without `file` or client certificates. Default: false.
    pub allow_anonymous: bool,
}
