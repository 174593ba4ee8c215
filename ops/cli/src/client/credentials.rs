//! The global options that secure connections. Every client of a remote cluster is built from them.

use std::path::PathBuf;

use cairn_client::{Builder, Cairn, Error, Tls};
use cairn_node::Secret;
use clap::Args;
use clap::builder::BoolishValueParser;

const HTTPS: &str = "https://";

/// Argument ids of [`Credentials`], which are also the names of their variables.
pub const OPTIONS: &[&str] = &["tls_ca", "tls_cert", "tls_key", "tls_server_name", "token_file", "allow_plaintext_token"];

/// The heading of the options in `cairn --help`. These are hidden, so that each command's help fits one screen.
pub const HELP: &str = "Options (for credentials, see `cairn certs --help` and `cairn auth --help`):";

/// How to secure connections. The default is plain text.
#[derive(Clone, Debug, Default, Args)]
pub struct Credentials {
    /// The CA certificates that issue the nodes' certificates.
    #[arg(long, global = true, hide = true, env = "CAIRN_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// The client certificate.
    #[arg(long, global = true, hide = true, env = "CAIRN_TLS_CERT", value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// The client certificate's key.
    #[arg(long, global = true, hide = true, env = "CAIRN_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// The name to expect in every node's certificate.
    #[arg(long, global = true, hide = true, env = "CAIRN_TLS_SERVER_NAME", value_name = "NAME")]
    pub tls_server_name: Option<String>,
    /// The file that holds the token.
    #[arg(long, global = true, hide = true, env = "CAIRN_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Send the token even without TLS.
    #[arg(long, global = true, hide = true, env = "CAIRN_ALLOW_PLAINTEXT_TOKEN", value_parser = BoolishValueParser::new())]
    // Unlike a plain switch, this tells a variable that says `false` from none, so that it can override a context.
    #[arg(num_args = 0, default_missing_value = "true")]
    pub allow_plaintext_token: Option<bool>,
    /// From `CAIRN_TOKEN`. It has no flag, because all users of a machine can see those.
    #[arg(skip)]
    pub token: Secret,
    /// From `--reason`. It goes with every request, as the token does.
    #[arg(skip)]
    pub reason: Option<String>,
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

    /// Puts back what [`Self::take_scheme`] removed.
    pub fn with_scheme(&self, addresses: &[String]) -> Vec<String> {
        addresses.iter().map(|address| format!("{}{address}", if self.is_https { HTTPS } else { "" })).collect()
    }

    /// Takes what is not set from `saved`. The two forms of the token count as one setting, and so do a certificate and its key.
    /// Returns whether it took a token or a certificate.
    pub fn fill_from(&mut self, saved: &Self) -> bool {
        let takes_token = saved.has_token() && !self.has_token();
        if takes_token {
            (self.token, self.token_file) = (saved.token.clone(), saved.token_file.clone());
            // The permission was given for this token, and another may be worth more.
            self.allow_plaintext_token = self.allow_plaintext_token.or(saved.allow_plaintext_token);
        }
        let takes_certificate = saved.tls_cert.is_some() && self.tls_cert.is_none() && self.tls_key.is_none();
        if takes_certificate {
            (self.tls_cert, self.tls_key) = (saved.tls_cert.clone(), saved.tls_key.clone());
        }
        self.tls_ca = self.tls_ca.take().or_else(|| saved.tls_ca.clone());
        self.tls_server_name = self.tls_server_name.take().or_else(|| saved.tls_server_name.clone());
        self.is_https |= saved.is_https;
        takes_token || takes_certificate
    }

    /// Whether there is a token, in either form.
    pub fn has_token(&self) -> bool {
        self.token_file.is_some() || !self.token.is_empty()
    }

    /// Reads `CAIRN_TOKEN`, which applies unless there is a token file.
    pub fn read_token_variable(&mut self) {
        self.token = std::env::var_os("CAIRN_TOKEN").unwrap_or_default().to_string_lossy().as_ref().into();
    }

    /// A client builder with these credentials.
    ///
    /// # Errors
    /// If the options contradict each other.
    pub fn builder(&self) -> Result<Builder, Error> {
        let mut builder = self.reason.iter().fold(Cairn::builder(), Builder::reason);
        let has_token = self.has_token();
        match self.tls()? {
            Some(tls) => builder = builder.tls(tls),
            None if self.allow_plaintext_token == Some(true) => builder = builder.allow_plaintext_token(),
            None if has_token => {
                let message =
                    "the token would be sent without TLS: set --tls-ca, use https:// endpoints, or pass --allow-plaintext-token";
                return Err(Error::Invalid { message: message.to_owned() });
            }
            None => {}
        }
        Ok(match &self.token_file {
            Some(path) => builder.token_file(path),
            None if has_token => builder.token(self.token.reveal()),
            None => builder,
        })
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
