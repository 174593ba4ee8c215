//! The global options that secure connections. Every client of a remote cluster is built from them.

use std::path::PathBuf;

use cairn_client::{Builder, Cairn, Error, Tls};
use clap::Args;

const HTTPS: &str = "https://";

/// Argument ids of [`Credentials`], which are also the names of their variables.
pub const OPTIONS: &[&str] = &["tls_ca", "tls_cert", "tls_key", "tls_server_name"];

/// A line of `cairn --help`. The options are hidden, so that each command's help fits one screen.
pub const HELP: &str = "Credentials: --tls-ca, --tls-cert, --tls-key. See `cairn certs --help`";

/// How to secure connections. The default is plain text.
#[derive(Clone, Debug, Default, Args)]
pub struct Credentials {
    /// The CA certificates that issue the nodes' certificates.
    #[arg(long, global = true, hide = true, env = "CAIRN_TLS_CA", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// The client certificate.
    #[arg(long, global = true, hide = true, env = "CAIRN_TLS_CERT", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// The client certificate's key.
    #[arg(long, global = true, hide = true, env = "CAIRN_TLS_KEY", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// The name to expect in every node's certificate.
    #[arg(long, global = true, hide = true, env = "CAIRN_TLS_SERVER_NAME", value_name = "NAME")]
    tls_server_name: Option<String>,
    /// An address was given with `https://`.
    #[arg(skip)]
    is_https: bool,
}

impl Credentials {
    /// Returns `address` without `https://`. That scheme turns on TLS for all connections.
    pub fn take_scheme<'a>(&mut self, address: &'a str) -> &'a str {
        match address.split_at_checked(HTTPS.len()) {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case(HTTPS) => {
                self.is_https = true;
                rest
            }
            _ => address,
        }
    }

    /// A client builder with these credentials.
    ///
    /// # Errors
    /// If the options contradict each other.
    pub fn builder(&self) -> Result<Builder, Error> {
        let mut builder = Cairn::builder();
        if let Some(tls) = self.tls()? {
            builder = builder.tls(tls);
        }
        Ok(builder)
    }

    fn tls(&self) -> Result<Option<Tls>, Error> {
        let mut tls = self.is_https.then(Tls::new);
        if let Some(path) = &self.tls_ca {
            tls = Some(tls.unwrap_or_default().ca_file(path));
        }
        if let Some(name) = &self.tls_server_name {
            tls = Some(tls.unwrap_or_default().server_name(name));
        }
        match (&self.tls_cert, &self.tls_key) {
            (Some(certificate), Some(key)) => Ok(Some(tls.unwrap_or_default().identity_files(certificate, key))),
            (None, None) => Ok(tls),
            _ => Err(Error::Invalid {
                message: "set both --tls-cert and --tls-key (CAIRN_TLS_CERT and CAIRN_TLS_KEY), or neither".to_owned(),
            }),
        }
    }
}
