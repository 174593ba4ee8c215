//! TLS for the client's connections. The files are read again for each new connection, so certificates rotate without a restart.

mod handshake;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use cairn_api::{input, x509};
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};

use crate::error::Error;
use crate::transport::connector::{Connecting, Connector, TlsMismatch};

/// How a client uses TLS. Pass it to [`Builder::tls`](crate::Builder::tls).
///
/// All files are PEM. They are read again for each new connection. If they have become invalid, their last valid contents stay in
/// use and a warning is logged.
///
/// TLS needs a crypto provider: enable this crate's feature `ring` or `aws-lc-rs`, or install a default provider in rustls.
///
/// ```no_run
/// # async fn connect() -> Result<(), cairn_client::Error> {
/// use cairn_client::{Cairn, Tls};
///
/// let tls = Tls::new().ca_file("certs/ca.crt").identity_files("certs/orders.crt", "certs/orders.key");
/// let cairn = Cairn::builder().endpoints(["cairn-1.example.com:7101"]).tls(tls).connect().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Tls {
    ca_file: Option<PathBuf>,
    /// The certificate and its key.
    identity_files: Option<(PathBuf, PathBuf)>,
    server_name: Option<String>,
}

impl Tls {
    /// Trusts the operating system's certificate authorities, and presents no client certificate.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Trusts only the certificate authorities in this file.
    #[must_use]
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// Presents a client certificate (mutual TLS). `certificate` may continue with intermediate certificates, and `key` must not
    /// be encrypted.
    #[must_use]
    pub fn identity_files(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.identity_files = Some((certificate.into(), key.into()));
        self
    }

    /// Expects this DNS name or IP address in every node's certificate. By default it is the host that the client connects to,
    /// which is an endpoint or an address that a node advertises.
    #[must_use]
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }

    /// Returns a connector that runs TLS over the connections of `inner`. This reads the files, and blocks.
    pub(crate) fn wrap(mut self, inner: Arc<dyn Connector>) -> Result<Arc<dyn Connector>, Error> {
        let invalid = |message| Error::Invalid { message };
        let server_name = self.server_name.as_deref().map(parse_name).transpose().map_err(invalid)?;
        // The program may change its working directory.
        let identity = self.identity_files.iter_mut().flat_map(|(certificate, key)| [certificate, key]);
        for path in self.ca_file.iter_mut().chain(identity) {
            *path = std::path::absolute(&*path).unwrap_or_else(|_| path.clone());
        }
        let contents = self.read();
        let config = self.config(&contents).map_err(invalid)?;
        let current = Mutex::new(Current { contents, config });
        Ok(Arc::new(TlsConnector(Arc::new(Shared { tls: self, server_name, inner, current }))))
    }

    /// Blocks.
    fn read(&self) -> Contents {
        let paths = self.ca_file.iter().chain(self.identity_files.iter().flat_map(|(certificate, key)| [certificate, key]));
        let read = |path: &PathBuf| {
            let read = input::read_file(path, input::FILE_BYTES_MAX);
            read.map_err(|error| format!("the TLS file {} cannot be read: {error}", input::shown(path)))
        };
        paths.map(read).collect()
    }

    fn config(&self, contents: &Contents) -> Result<Arc<ClientConfig>, String> {
        let mut contents = contents.as_ref().map_err(String::clone)?.iter();
        let mut next = || contents.next().expect("every path was read").as_slice();
        let problem = |what: &str, path: &Path, reason: String| format!("the TLS {what} file {} {reason}", path.display());
        let roots = match &self.ca_file {
            Some(path) => x509::authorities(next()).map_err(|reason| problem("CA", path, reason))?,
            None => system_authorities()?,
        };
        let provider = cairn_api::crypto_provider().map_err(|error| error.to_string())?;
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| error.to_string())?.with_root_certificates(roots);
        let mut config = match &self.identity_files {
            None => builder.with_no_client_auth(),
            Some((certificate_path, key_path)) => {
                let chain = x509::certificates(next()).map_err(|reason| problem("certificate", certificate_path, reason))?;
                x509::check_client(&chain[0]).map_err(|reason| problem("certificate", certificate_path, reason))?;
                let key = x509::private_key(next()).map_err(|reason| problem("key", key_path, reason))?;
                let config = builder.with_client_auth_cert(chain, key);
                config.map_err(|error| problem("key", key_path, x509::key_problem(&error, certificate_path)))?
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }
}

/// The contents of the CA, certificate and key files that are set, or why one cannot be read.
type Contents = Result<Vec<Vec<u8>>, String>;

fn system_authorities() -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        return Err("TLS needs a CA file, because this system has no certificate authorities".to_owned());
    }
    Ok(roots)
}

fn parse_name(name: &str) -> Result<ServerName<'static>, String> {
    let bare = name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(name);
    ServerName::try_from(bare.to_owned()).map_err(|_| format!("the TLS server name {name:?} is not a DNS name or an IP address"))
}

struct TlsConnector(Arc<Shared>);

struct Shared {
    tls: Tls,
    server_name: Option<ServerName<'static>>,
    inner: Arc<dyn Connector>,
    current: Mutex<Current>,
}

struct Current {
    /// What was read last, even if it is invalid.
    contents: Contents,
    /// From the last valid contents.
    config: Arc<ClientConfig>,
}

impl Shared {
    async fn config(&self) -> Arc<ClientConfig> {
        let tls = self.tls.clone();
        #[expect(clippy::disallowed_methods, reason = "these are real files, and a client has no injected executor")]
        let read = tokio::task::spawn_blocking(move || tls.read());
        let contents = read.await.unwrap_or_else(|error| Err(error.to_string()));
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if contents != current.contents {
            match self.tls.config(&contents) {
                Ok(config) => current.config = config,
                Err(problem) => tracing::warn!(problem, "invalid TLS files: the previous contents stay in use"),
            }
            current.contents = contents;
        }
        Arc::clone(&current.config)
    }
}

impl Connector for TlsConnector {
    fn connect(&self, address: String) -> Connecting {
        let shared = Arc::clone(&self.0);
        Box::pin(async move {
            let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
            let name = shared.server_name.clone().map_or_else(|| parse_name(host), Ok).map_err(TlsMismatch)?;
            let io = shared.inner.connect(address).await?;
            handshake::open(io, shared.config().await, name).await
        })
    }
}
