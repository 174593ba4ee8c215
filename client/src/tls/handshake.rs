//! The client's side of the TLS handshake, and the explanations of its failures.
//!
//! In TLS 1.3 a server rejects a client's certificate after the client has finished its handshake. By then a request could have
//! been sent, whose outcome would be unknown. A connection therefore counts as open only once the server has sent data.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use cairn_api::tls_error;
use rustls::pki_types::ServerName;
use rustls::{AlertDescription as Alert, CertificateError, ClientConfig, Error};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::transport::connector::{Io, TlsMismatch};

/// The HTTP/2 connection preface. Some proxies send nothing before they have received it.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// rustls reads 4 KiB at a time. This buffer saves system calls on large responses.
const READ_BUFFER_BYTES: usize = 32 * 1024;

/// Opens a connection for HTTP/2.
pub(super) async fn open(io: Box<dyn Io>, config: Arc<ClientConfig>, name: ServerName<'static>) -> io::Result<Box<dyn Io>> {
    let has_certificate = config.client_auth_cert_resolver.has_certs();
    let opening = async {
        let mut stream = TlsConnector::from(config).connect(name, BufReader::with_capacity(READ_BUFFER_BYTES, io)).await?;
        let sent = async { stream.write_all(PREFACE).await.and(stream.flush().await) }.await;
        // Read even if the write failed, because an alert says more.
        if stream.fill_buf().await?.is_empty() {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed after the TLS handshake"));
        }
        sent.map(|()| stream)
    };
    match opening.await {
        Ok(stream) => Ok(Box::new(PrefaceSent { stream, skip: PREFACE.len() })),
        Err(error) => {
            let explained = explain(&error, has_certificate);
            Err(explained.map_or(error, |message| TlsMismatch(message).into()))
        }
    }
}

/// Says what does not fit, or `None` if the failure may be transient.
fn explain(error: &io::Error, has_certificate: bool) -> Option<String> {
    use CertificateError::{BadSignature, ExpiredContext, NotValidForNameContext, UnknownIssuer};
    let text = match error.get_ref()?.downcast_ref()? {
        Error::InvalidCertificate(UnknownIssuer | BadSignature) => {
            "the node's certificate was not issued by a CA that this client trusts: use the cluster's CA file"
        }
        Error::InvalidCertificate(ExpiredContext { time, not_after }) => {
            let seconds = time.as_secs().saturating_sub(not_after.as_secs());
            return Some(format!("the node's certificate expired {seconds} s ago by this machine's clock: renew it"));
        }
        Error::InvalidCertificate(cause @ NotValidForNameContext { .. }) => {
            let cause = tls_error::of_certificate(cause);
            return Some(format!("wrong host name: the node's certificate {cause}; add the name, or set the TLS server name"));
        }
        Error::InvalidCertificate(cause) => return Some(format!("the node's certificate {}", tls_error::of_certificate(cause))),
        Error::InvalidMessage(_) => "this client uses TLS, but the port answered in plain text: check the node's tls.mode",
        Error::AlertReceived(Alert::InternalError | Alert::CloseNotify | Alert::UserCanceled) => return None,
        Error::AlertReceived(Alert::NoApplicationProtocol) => "the port does not serve gRPC: is it the node's HTTP port?",
        Error::AlertReceived(Alert::CertificateRequired) if !has_certificate => {
            "the node requires a client certificate, and this client has none"
        }
        Error::AlertReceived(Alert::CertificateExpired) => "the client certificate has expired or is not valid yet",
        Error::AlertReceived(Alert::UnknownCA | Alert::DecryptError) if has_certificate => {
            "the client certificate was not issued by a CA in the node's tls.client_ca_file"
        }
        Error::AlertReceived(Alert::UnsupportedCertificate | Alert::BadCertificate | Alert::CertificateUnknown) => {
            "the node rejected the client certificate: was it issued for a client?"
        }
        Error::AlertReceived(_) | Error::PeerIncompatible(_) => {
            return Some(format!("the TLS handshake failed ({}): is this a node's client port?", tls_error::of_handshake(error)));
        }
        _ => return None,
    };
    Some(text.to_owned())
}

/// A connection that drops the preface when HTTP/2 writes it again.
struct PrefaceSent {
    stream: TlsStream<BufReader<Box<dyn Io>>>,
    skip: usize,
}

impl AsyncRead for PrefaceSent {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for PrefaceSent {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.skip == 0 {
            return Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        }
        let skipped = self.skip.min(slices.iter().map(|slice| slice.len()).sum());
        self.skip -= skipped;
        Poll::Ready(Ok(skipped))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
