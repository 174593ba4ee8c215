//! TLS on the client and HTTP ports, with certificates that are reloaded. The first byte tells TLS from plain text, so a live
//! cluster can migrate on its existing ports.
//!
//! Invariants
//! - A handshake runs inside its connection's reads and writes. The acceptor's deadline and eviction therefore bound it.
//! - In the mode `required`, no plain text reaches the server.
//! - Handshakes are rate-limited, because they share a thread with Raft.

mod certificates;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_api::{tls_error, x509};
use cairn_raft::LogThrottle;
use futures::FutureExt;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;
use tokio_rustls::LazyConfigAcceptor;
use tokio_util::sync::CancellationToken;

use super::lazy::Lazy;
use super::{ConnectionSecurity, Io, refusal};
use crate::settings::TlsMode;
pub(crate) use certificates::{Certificates, check_files};

const PLAIN_TEXT_REFUSAL: &str =
    "this port requires TLS, but the client sent plain text: use https:// and the cluster's CA certificate";
/// The record type of a TLS handshake. No HTTP request starts with it.
const HANDSHAKE_RECORD: u8 = 22;
/// rustls reads 4 KiB at a time. This buffer saves system calls on large requests.
const READ_BUFFER_BYTES: usize = 16 * 1024;
/// A port starts one handshake per interval, after a burst of [`HANDSHAKE_BURST`].
const HANDSHAKE_INTERVAL: Duration = Duration::from_micros(500);
const HANDSHAKE_BURST: u32 = 64;

/// The ports that use certificates.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Port {
    Client,
    Http,
}

/// Secures the connections of one port.
pub(crate) struct PortTls {
    port: Port,
    mode: TlsMode,
    certificates: watch::Receiver<Arc<Certificates>>,
    /// When the latest handshake was due. Connections queue for the lock.
    last_handshake: Mutex<Instant>,
    /// Ends unfinished handshakes, which would delay shutdown.
    stop: CancellationToken,
    handshake_log: LogThrottle,
    plain_text_log: LogThrottle,
}

impl PortTls {
    pub(crate) fn new(
        port: Port,
        mode: TlsMode,
        certificates: watch::Receiver<Arc<Certificates>>,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let (handshake_log, plain_text_log) = Default::default();
        Arc::new(Self {
            port,
            mode,
            certificates,
            last_handshake: Mutex::new(Instant::now()),
            stop,
            handshake_log,
            plain_text_log,
        })
    }

    /// Wraps an accepted connection. Its handshake fills in `security`.
    pub(super) fn secure(self: &Arc<Self>, io: Io, security: ConnectionSecurity) -> Io {
        let tls = Arc::clone(self);
        let opening = async move {
            let opened = tls.stop.run_until_cancelled(tls.open(io, security)).await;
            Ok(Lazy::Open { io: opened.ok_or(io::ErrorKind::ConnectionAborted)??, revoked: None })
        };
        Box::new(Lazy::Opening(opening.boxed()))
    }

    async fn open(&self, io: Io, security: ConnectionSecurity) -> io::Result<Io> {
        let mut io = BufReader::with_capacity(READ_BUFFER_BYTES, io);
        match io.fill_buf().await?.first().copied() {
            None => Err(io::ErrorKind::UnexpectedEof.into()),
            Some(HANDSHAKE_RECORD) => self.handshake(io, security).await,
            Some(_) if self.mode == TlsMode::Optional => Ok(Box::new(io)),
            Some(_) => {
                if self.plain_text_log.is_due() {
                    tracing::warn!(port = ?self.port, "refused a plain-text connection, because tls.mode is required");
                }
                refusal::serve(Box::new(io), Failure::new(Reason::Unauthenticated, PLAIN_TEXT_REFUSAL)).await;
                Err(io::Error::new(io::ErrorKind::InvalidData, "plain text on a TLS port"))
            }
        }
    }

    async fn handshake(&self, io: BufReader<Io>, security: ConnectionSecurity) -> io::Result<Io> {
        let hello =
            LazyConfigAcceptor::new(rustls::server::Acceptor::default(), io).await.inspect_err(|error| self.log(error))?;
        self.throttle().await;
        let config = self.certificates.borrow().config(self.port);
        match hello.into_stream(config).into_fallible().await {
            Ok(stream) => {
                let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                security.establish(certificate.map(x509::names));
                Ok(Box::new(stream))
            }
            Err((error, mut io)) => {
                self.log(&error);
                // Closing with unread data resets the connection, and the client might not see the alert.
                io.shutdown().await?;
                tokio::io::copy_buf(&mut io, &mut tokio::io::sink()).await?;
                Err(error)
            }
        }
    }

    async fn throttle(&self) {
        let mut last_handshake = self.last_handshake.lock().await;
        let earliest = Instant::now().checked_sub(HANDSHAKE_INTERVAL * HANDSHAKE_BURST).unwrap_or(*last_handshake);
        *last_handshake = earliest.max(*last_handshake) + HANDSHAKE_INTERVAL;
        if *last_handshake > Instant::now() {
            tokio::time::sleep_until(*last_handshake).await;
        }
    }

    fn log(&self, error: &io::Error) {
        // Other kinds are connection failures.
        if error.kind() == io::ErrorKind::InvalidData && self.handshake_log.is_due() {
            tracing::warn!(port = ?self.port, error = %tls_error::of_handshake(error), "TLS handshake with a client failed");
        }
    }
}
