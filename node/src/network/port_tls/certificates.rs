//! Turns the files of `[tls]` into the server configurations of the client and HTTP ports.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cairn_api::x509;
use rustls::ServerConfig;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::sync::watch;

use super::Port;
use crate::clock::Clock;
use crate::error::StartError;
use crate::reload::{self, File, Reloader, Source};
use crate::settings::{Problem, Settings, TlsMode};
use crate::telemetry::metrics::Metrics;

/// The contents of one version of the files.
pub(crate) struct Certificates {
    client: Arc<ServerConfig>,
    http: Arc<ServerConfig>,
    /// When the first certificate of the chain to expire does so, in Unix seconds.
    expiry: u64,
}

impl Certificates {
    /// Loads the files and keeps them current. Returns `None` if TLS is off.
    ///
    /// A node starts with an expired certificate, because the cluster needs its vote and other nodes relay its clients. A running
    /// node does not switch to one that expired before its current one.
    pub(crate) async fn watch(
        settings: &Settings,
        reloader: &Reloader<'_>,
        metrics: &Metrics,
        clock: &Arc<dyn Clock>,
    ) -> Result<Option<watch::Receiver<Arc<Self>>>, StartError> {
        let Some(sources) = sources(settings) else { return Ok(None) };
        let (has_policy, metrics, clock) = (settings.auth.file.is_some(), metrics.clone(), Arc::clone(clock));
        let current_expiry = AtomicU64::new(0);
        let parse = move |files: &[File]| {
            let certificates = Self::parse(files, has_policy)?;
            if certificates.expiry < u64::try_from(clock.now().0 / 1_000_000).unwrap_or(0) {
                if certificates.expiry < current_expiry.load(Ordering::Relaxed) {
                    return Err(files[0].invalid("holds an expired certificate"));
                }
                tracing::error!(file = %files[0].path.display(), "the TLS certificate has expired, so clients refuse this node");
            }
            current_expiry.store(certificates.expiry, Ordering::Relaxed);
            metrics.certificate_expiry(certificates.expiry);
            Ok(certificates)
        };
        reloader.watch("tls", sources, parse).await.map(Some)
    }

    pub(super) fn config(&self, port: Port) -> Arc<ServerConfig> {
        Arc::clone(match port {
            Port::Client => &self.client,
            Port::Http => &self.http,
        })
    }

    /// `files` are those of [`sources`]. With `has_policy`, access control decides about clients without a certificate.
    fn parse(files: &[File], has_policy: bool) -> Result<Self, Problem> {
        let (cert_file, key_file, ca_file) = (&files[0], &files[1], files.get(2));
        let provider = cairn_api::crypto_provider().map_err(|error| cert_file.invalid(error))?;
        let chain = x509::certificates(&cert_file.bytes).map_err(|reason| cert_file.invalid(reason))?;
        let expiry = chain.iter().map(x509::expiry).min().flatten();
        let expiry = expiry.ok_or_else(|| cert_file.invalid("holds a certificate that is not valid X.509 version 3"))?;
        let key = x509::private_key(&key_file.bytes).map_err(|reason| key_file.invalid(reason))?;
        let identity = CertifiedKey::from_der(chain, key, &provider);
        let identity = identity.map_err(|error| key_file.invalid(x509::key_problem(&error, &cert_file.path)))?;
        let identity = Arc::new(SingleCertAndKey::from(identity));

        let config = |protocol: &[u8], requires_certificate: bool| {
            let verifier = match ca_file {
                None => WebPkiClientVerifier::no_client_auth(),
                Some(file) => {
                    let roots = x509::authorities(&file.bytes).map_err(|reason| file.invalid(reason))?;
                    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider));
                    let verifier = if requires_certificate { verifier } else { verifier.allow_unauthenticated() };
                    verifier.build().map_err(|error| file.invalid(error))?
                }
            };
            let builder = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions();
            let builder = builder.map_err(|error| cert_file.invalid(error))?;
            let mut config = builder.with_client_cert_verifier(verifier).with_cert_resolver(Arc::clone(&identity) as _);
            config.alpn_protocols = vec![protocol.to_vec()];
            // Connections are long-lived, and a resumed session would skip the check of the client's certificate.
            config.send_tls13_tickets = 0;
            config.session_storage = Arc::new(NoServerSessionStorage {});
            Ok::<_, Problem>(Arc::new(config))
        };
        // Kubernetes probes cannot present a certificate.
        Ok(Self { client: config(b"h2", !has_policy)?, http: config(b"http/1.1", false)?, expiry: expiry.as_secs() })
    }
}

/// Reads the files once, and returns their problem. This blocks.
pub(crate) fn check_files(settings: &Settings) -> Option<Problem> {
    reload::load(&sources(settings)?, |files| Certificates::parse(files, settings.auth.file.is_some())).err()
}

/// The certificate, the key and, if set, the client authorities. `None` if TLS is off.
fn sources(settings: &Settings) -> Option<Vec<Source>> {
    let tls = Some(&settings.tls).filter(|tls| tls.mode() != TlsMode::Off)?;
    let mut sources = vec![("tls.cert_file", tls.cert_file.clone()?), ("tls.key_file", tls.key_file.clone()?)];
    sources.extend(tls.client_ca_file.clone().map(|path| ("tls.client_ca_file", path)));
    Some(sources)
}
