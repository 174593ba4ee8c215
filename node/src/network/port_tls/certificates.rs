//! Turns the files of `[tls]` into the server configurations of the client and HTTP ports.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cairn_api::x509;
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::sync::watch;

use super::Port;
use crate::error::StartError;
use crate::runtime::clock::{Clock, SystemClock};
use crate::runtime::reload::{self, File, Reloader, Source};
use crate::settings::{Problem, Settings, TlsMode};
use crate::telemetry::metrics::Metrics;

/// The contents of one version of the files.
pub(crate) struct Certificates {
    client: Arc<ServerConfig>,
    http: Arc<ServerConfig>,
    chain: Chain,
}

/// The node's certificate, followed by its intermediate certificates.
#[derive(Clone)]
struct Chain {
    certificates: Vec<CertificateDer<'static>>,
    /// When the first of them expires.
    expiry: UnixTime,
}

impl Chain {
    /// Why clients refuse it at this time, if they do.
    fn date_problem(&self, now: UnixTime) -> Option<&'static str> {
        if self.expiry < now {
            return Some("holds an expired certificate: renew it");
        }
        let is_early = self.certificates.iter().any(|certificate| x509::is_early(certificate, now));
        is_early.then_some("holds a certificate that is not valid yet: check the clocks")
    }

    /// Checks that it locks out no client that `current` serves. `host` is the one that the node advertises to clients.
    fn check_replaces(&self, current: &Self, host: &str, now: UnixTime) -> Result<(), String> {
        if let Some(problem) = self.date_problem(now).filter(|_| current.date_problem(now).is_none()) {
            return Err(problem.to_owned());
        }
        let (new, old) = (&self.certificates[0], &current.certificates[0]);
        let overlaps = |one, other| x509::hosts(one).iter().any(|name| x509::is_valid_for(other, name));
        // If the old one does not name the host, clients expect another of its names.
        let expects_host = x509::is_valid_for(old, host);
        if x509::is_valid_for(new, host) || (!expects_host && (overlaps(old, new) || overlaps(new, old))) {
            return Ok(());
        }
        let expected = if expects_host { host.to_owned() } else { x509::hosts(old).join(" or ") };
        Err(format!(
            "holds a certificate that is not valid for {expected}, unlike the one in use: add the name, or restart the node if no client \
             expects it"
        ))
    }
}

fn unix_time(clock: &dyn Clock) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_micros(u64::try_from(clock.now().0).unwrap_or(0)))
}

impl Certificates {
    /// Loads the files and keeps them current. Returns `None` if TLS is off.
    ///
    /// A node starts with an expired certificate, because the cluster needs its vote and other nodes relay its clients. A running
    /// node does not switch to one that its clients would refuse.
    pub(crate) async fn watch(
        settings: &Settings,
        reloader: &Reloader<'_>,
        metrics: &Metrics,
        clock: &Arc<dyn Clock>,
    ) -> Result<Option<watch::Receiver<Arc<Self>>>, StartError> {
        let Some(sources) = sources(settings) else { return Ok(None) };
        let (has_policy, metrics, clock) = (settings.auth.file.is_some(), metrics.clone(), Arc::clone(clock));
        let address = settings.client_address();
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).to_owned();
        let in_use = Mutex::new(None);
        let parse = move |files: &[File]| {
            let (certificates, now) = (Self::parse(files, has_policy)?, unix_time(&*clock));
            let mut in_use = in_use.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(current) = &*in_use {
                certificates.chain.check_replaces(current, &host, now).map_err(|reason| files[0].invalid(reason))?;
            }
            if let Some(problem) = certificates.chain.date_problem(now) {
                tracing::error!(problem = %files[0].invalid(problem), "clients refuse this node's TLS certificate");
            }
            *in_use = Some(certificates.chain.clone());
            metrics.certificate_expiry(certificates.chain.expiry.as_secs());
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
        x509::check_server(&chain[0]).map_err(|reason| cert_file.invalid(reason))?;
        let expiry = chain.iter().map(x509::expiry).min().flatten();
        let expiry = expiry.ok_or_else(|| cert_file.invalid("holds a certificate that is not valid X.509 version 3"))?;
        let key = x509::private_key(&key_file.bytes).map_err(|reason| key_file.invalid(reason))?;
        let identity = CertifiedKey::from_der(chain.clone(), key, &provider);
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
        let chain = Chain { certificates: chain, expiry };
        // Kubernetes probes cannot present a certificate.
        Ok(Self { client: config(b"h2", !has_policy)?, http: config(b"http/1.1", false)?, chain })
    }
}

/// Reads the files once, and returns their problem. This blocks.
pub(crate) fn check_files(settings: &Settings) -> Option<Problem> {
    let check = |files: &[File]| {
        let chain = Certificates::parse(files, settings.auth.file.is_some())?.chain;
        chain.date_problem(unix_time(&SystemClock)).map_or(Ok(()), |problem| Err(files[0].invalid(problem)))
    };
    reload::load(&sources(settings)?, check).err()
}

/// The certificate, the key and, if set, the client authorities. `None` if TLS is off.
fn sources(settings: &Settings) -> Option<Vec<Source>> {
    let tls = Some(&settings.tls).filter(|tls| tls.mode() != TlsMode::Off)?;
    let mut sources = vec![("tls.cert_file", tls.cert_file.clone()?), ("tls.key_file", tls.key_file.clone()?)];
    sources.extend(tls.client_ca_file.clone().map(|path| ("tls.client_ca_file", path)));
    Some(sources)
}
