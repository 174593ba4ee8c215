//! Reads certificates and keys from PEM files, for nodes and clients.
//!
//! An error completes a sentence that starts with the file's name. It never quotes the file, which may hold a key.

use std::time::Duration;

use rustls::RootCertStore;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

const MALFORMED: &str = "is not valid PEM: is it truncated?";

fn without_byte_order_mark(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes)
}

/// All certificates of a file, in order. There is at least one.
///
/// # Errors
/// If the file is malformed or has no certificate.
pub fn certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(without_byte_order_mark(bytes)).collect();
    match all {
        Ok(all) if all.is_empty() => Err("holds no certificate: expected PEM with a `BEGIN CERTIFICATE` line".to_owned()),
        Ok(all) => Ok(all),
        Err(_) => Err(MALFORMED.to_owned()),
    }
}

/// The first private key of a file.
///
/// # Errors
/// If the file is malformed or has no unencrypted key.
pub fn private_key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(without_byte_order_mark(bytes)).map_err(|error| match error {
        _ if String::from_utf8_lossy(bytes).contains("ENCRYPTED") => {
            "holds an encrypted key: decrypt it with `openssl pkey`".to_owned()
        }
        pem::Error::NoItemsFound => "holds no private key: expected PEM with a `BEGIN PRIVATE KEY` line".to_owned(),
        _ => MALFORMED.to_owned(),
    })
}

/// The certificates of a file as trusted authorities.
///
/// # Errors
/// Those of [`certificates`], or if a certificate is invalid.
pub fn authorities(bytes: &[u8]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(bytes)? {
        roots.add(certificate).map_err(|error| format!("holds an invalid certificate ({error})"))?;
    }
    Ok(roots)
}

/// Why a key cannot be used with the certificate in the file `certificate`.
#[must_use]
pub fn key_problem(error: &rustls::Error, certificate: &std::path::Path) -> String {
    match error {
        rustls::Error::InconsistentKeys(_) => format!("is not the key of the first certificate in {}", certificate.display()),
        error => format!("cannot be used with the certificate in {} ({error})", certificate.display()),
    }
}

/// The end of a certificate's validity, or `None` if it is malformed.
#[must_use]
pub fn expiry(certificate: &CertificateDer<'_>) -> Option<UnixTime> {
    // webpki has no accessor, but it checks the dates first and reports them.
    let end_of_time = UnixTime::since_unix_epoch(Duration::MAX);
    let parsed = EndEntityCert::try_from(certificate).ok()?;
    match parsed.verify_for_usage(&[], &[], &[], end_of_time, KeyUsage::server_auth(), None, None) {
        Err(webpki::Error::CertExpired { not_after, .. }) => Some(not_after),
        _ => None,
    }
}

/// A certificate's subject alternative names: its DNS names in lower case, then its URIs.
#[must_use]
pub fn names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok(parsed) = EndEntityCert::try_from(certificate) else { return Vec::new() };
    parsed.valid_dns_names().map(str::to_ascii_lowercase).chain(parsed.valid_uri_names().map(str::to_owned)).collect()
}

/// Whether a certificate can hold `text` as a DNS name.
#[must_use]
pub fn is_dns_name(text: &str) -> bool {
    !text.ends_with('.') && rustls::pki_types::DnsName::try_from(text).is_ok()
}
