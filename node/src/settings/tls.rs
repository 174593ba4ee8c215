//! The settings for TLS on the client and HTTP ports.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::Problem;

/// TLS on the client and HTTP ports. The files are PEM, and are reloaded when they change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct TlsSettings {
    /// The node's certificate, followed by any intermediate certificates. Default: none.
    pub cert_file: Option<PathBuf>,
    /// The certificate's private key, unencrypted. Default: none.
    pub key_file: Option<PathBuf>,
    /// The authorities that issue client certificates. Without `auth.file`, the client port requires such a certificate of every
    /// TLS connection. With it, the certificate identifies a principal, and a token can take its place. Default: none, which
    /// requests no certificate.
    pub client_ca_file: Option<PathBuf>,
    /// Which connections are accepted. Default: `required` if `cert_file` is set, otherwise `off`.
    pub mode: Option<TlsMode>,
}

/// Which connections the client and HTTP ports accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum TlsMode {
    /// Plain text only. The files are not read.
    Off,
    /// Both TLS and plain text, while clients migrate.
    Optional,
    /// TLS only.
    Required,
}

impl TlsSettings {
    /// The mode in effect.
    #[must_use]
    pub fn mode(&self) -> TlsMode {
        self.mode.unwrap_or(if self.cert_file.is_some() { TlsMode::Required } else { TlsMode::Off })
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let given = [
            ("tls.cert_file", self.cert_file.is_some()),
            ("tls.key_file", self.key_file.is_some()),
            ("tls.client_ca_file", self.client_ca_file.is_some()),
            ("tls.mode", self.mode.is_some()),
        ];
        let cause = given.iter().find(|(_, is_set)| *is_set).filter(|_| self.mode != Some(TlsMode::Off));
        let Some(&(cause, _)) = cause else { return Vec::new() };
        let missing = |&(key, _): &(&str, bool)| Problem {
            key: key.to_owned(),
            beside: Some(cause),
            reason: format!("must be set, because {cause} is; `cairn certs` issues a certificate and its key"),
        };
        given[..2].iter().filter(|(_, is_set)| !is_set).map(missing).collect()
    }
}
