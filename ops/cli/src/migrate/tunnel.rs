//! A TLS tunnel to PostgreSQL that trusts only the authorities in `sslrootcert`, as libpq does.
//!
//! The driver always adds the system's authorities, and takes no other TLS configuration. So it connects to a Unix socket in a
//! private directory, which exists only until it has connected.

use std::fmt::Display;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use sqlx::postgres::{PgConnectOptions, PgSslMode};
use sqlx::{ConnectOptions, PgConnection};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::net::{TcpStream, UnixListener};
use tokio_rustls::TlsConnector;

use crate::exit::ExitError;

/// PostgreSQL's `SSLRequest` message.
const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];
const BUFFER_BYTES: usize = 64 * 1024;

pub(super) struct Tunnel {
    connector: TlsConnector,
    name: ServerName<'static>,
    /// The host name, or `hostaddr`.
    address: String,
}

impl Tunnel {
    /// `identity` has the files of the client's certificate and key.
    pub(super) fn new(
        options: &PgConnectOptions,
        address: Option<IpAddr>,
        root: &Path,
        checks_name: bool,
        identity: [Option<PathBuf>; 2],
    ) -> Result<Self, ExitError> {
        let mut roots = RootCertStore::empty();
        for certificate in certificates("sslrootcert", root)? {
            roots.add(certificate).map_err(|error| bad_file("sslrootcert", root, error))?;
        }
        let unusable = |error: rustls::Error| ExitError::input(format!("set up TLS for PostgreSQL: {error}"));
        let provider = cairn_api::crypto_provider().map_err(unusable)?;
        let verifier = Verifier { roots, checks_name, algorithms: provider.signature_verification_algorithms };
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().map_err(unusable)?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let config = match identity {
            [Some(certificate), Some(key)] => {
                let key = PrivateKeyDer::from_pem_file(&key).map_err(|error| bad_file("sslkey", &key, error))?;
                builder.with_client_auth_cert(certificates("sslcert", &certificate)?, key).map_err(unusable)?
            }
            [Some(_), None] => return Err(ExitError::input("sslcert needs sslkey")),
            [None, _] => builder.with_no_client_auth(),
        };
        let host = options.get_host().trim_matches(['[', ']']).to_owned();
        let name = host.clone().try_into().map_err(|_| ExitError::input(format!("{host:?} is not a host name")))?;
        Ok(Self { connector: Arc::new(config).into(), name, address: address.map_or(host, |address| address.to_string()) })
    }

    pub(super) async fn connect(&self, options: &PgConnectOptions) -> sqlx::Result<PgConnection> {
        let mut server = TcpStream::connect((&*self.address, options.get_port())).await?;
        server.set_nodelay(true)?;
        server.write_all(&TLS_REQUEST).await?;
        if server.read_u8().await? != b'S' {
            return Err(sqlx::Error::Tls("server does not support TLS".into()));
        }
        let mut server = self.connector.connect(self.name.clone(), server).await?;
        // The process's umask makes it private.
        let dir = tempfile::tempdir()?;
        let listener = UnixListener::bind(dir.path().join(format!(".s.PGSQL.{}", options.get_port())))?;
        let forwarding = async {
            let (mut driver, _) = listener.accept().await?;
            // A failure closes the driver's socket, and the driver reports that.
            tokio::spawn(
                async move { copy_bidirectional_with_sizes(&mut driver, &mut server, BUFFER_BYTES, BUFFER_BYTES).await },
            );
            Ok(())
        };
        let options = options.clone().socket(dir.path()).ssl_mode(PgSslMode::Disable);
        Ok(tokio::try_join!(options.connect(), forwarding)?.0)
    }
}

fn bad_file(setting: &str, file: &Path, why: impl Display) -> ExitError {
    ExitError::input(format!("{setting} {}: {why}", file.display()))
}

fn certificates(setting: &str, file: &Path) -> Result<Vec<CertificateDer<'static>>, ExitError> {
    match CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Ok(found) if found.is_empty() => Err(bad_file(setting, file, "it has no certificate in PEM format")),
        found => found.map_err(|error| bad_file(setting, file, error)),
    }
}

/// The verifier of rustls always checks the name, which `verify-ca` does not.
#[derive(Debug)]
struct Verifier {
    roots: RootCertStore,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let certificate = ParsedCertificate::try_from(certificate)?;
        verify_server_cert_signed_by_trust_anchor(&certificate, &self.roots, intermediates, now, self.algorithms.all)?;
        if self.checks_name {
            verify_server_name(&certificate, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
