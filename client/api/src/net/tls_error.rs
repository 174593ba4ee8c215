//! Plain sentences for failed TLS handshakes. rustls prints most causes as the names of its types.

use std::io;

use rustls::{AlertDescription as Alert, CertificateError, Error};

/// Why a handshake failed.
#[must_use]
pub fn of_handshake(error: &io::Error) -> String {
    let Some(cause) = error.get_ref().and_then(|cause| cause.downcast_ref()) else { return error.to_string() };
    match cause {
        Error::InvalidCertificate(cause) => return format!("its certificate {}", of_certificate(cause)),
        Error::NoCertificatesPresented => "it presented no certificate",
        Error::NoApplicationProtocol | Error::AlertReceived(Alert::NoApplicationProtocol) => {
            "the two ends speak different protocols: check the port"
        }
        Error::AlertReceived(Alert::UnknownCA) => "it does not trust the CA that issued the certificate of this end",
        Error::AlertReceived(Alert::CertificateExpired) => "by its clock, the certificate of this end is not valid now",
        Error::AlertReceived(
            Alert::BadCertificate
            | Alert::CertificateUnknown
            | Alert::UnsupportedCertificate
            | Alert::CertificateRequired
            | Alert::DecryptError
            | Alert::AccessDenied,
        ) => "it refused the certificate of this end",
        Error::PeerIncompatible(_)
        | Error::AlertReceived(Alert::HandshakeFailure | Alert::ProtocolVersion | Alert::InsufficientSecurity) => {
            "the two ends have no TLS version, cipher or kind of certificate in common"
        }
        Error::AlertReceived(alert) => return format!("it aborted the handshake with TLS alert {}", u8::from(*alert)),
        Error::InvalidMessage(_)
        | Error::InappropriateMessage { .. }
        | Error::InappropriateHandshakeMessage { .. }
        | Error::PeerMisbehaved(_) => "it sent something other than a valid TLS handshake",
        other => return other.to_string(),
    }
    .to_owned()
}

/// Completes a sentence that starts with the certificate of the other end.
#[must_use]
pub fn of_certificate(error: &CertificateError) -> String {
    match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => "was not issued by a trusted CA",
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "has expired: renew it",
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => "is not valid yet: check the clocks",
        CertificateError::NotValidForNameContext { expected, presented } => {
            // Each is of the form `DnsName("a")` or `IpAddress(::1)`.
            let names = presented.iter().filter_map(|name| Some(name.split_once('(')?.1.trim_matches(['"', ')'])));
            return match Vec::from_iter(names).join(", ") {
                names if names.is_empty() => "has no subject alternative name".to_owned(),
                names => format!("is valid for {names}, and not for {}", expected.to_str()),
            };
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "was issued for another use: a node needs a server certificate, and a client a client certificate"
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "is signed with an unsupported algorithm, such as SHA-1: issue it again"
        }
        CertificateError::ApplicationVerificationFailure => "is not accepted",
        CertificateError::Other(other) => match other.0.downcast_ref() {
            Some(webpki::Error::CaUsedAsEndEntity) => "is that of a CA: use one that the CA has issued",
            Some(webpki::Error::EndEntityUsedAsCa) => "was issued with a certificate that is not that of a CA",
            Some(webpki::Error::UnsupportedCertVersion) => "is not X.509 version 3: issue it with a subject alternative name",
            Some(webpki::Error::NameConstraintViolation | webpki::Error::PathLenConstraintViolated) => {
                "is outside the constraints of its CA"
            }
            _ => MALFORMED,
        },
        _ => MALFORMED,
    }
    .to_owned()
}

const MALFORMED: &str = "is malformed or has an unsupported extension: issue it again";
