//! Reads certificates and keys from PEM files, and checks that they fit their use, for nodes and clients.
//!
//! An error completes a sentence that starts with the file's name. It never quotes the file, which may hold a key.

use std::time::Duration;

use rustls::RootCertStore;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::certificate::X509Certificate;

const MALFORMED: &str = "is not valid PEM: is it truncated?";
const NOT_X509: &str = "holds a certificate that is not valid X.509 version 3: issue it again, with a subject alternative name";

/// All certificates of a file, in order. There is at least one.
///
/// # Errors
/// If the file is malformed or has no certificate.
pub fn certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(bytes).collect();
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
    PrivateKeyDer::from_pem_slice(bytes).map_err(|error| match error {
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
/// Those of [`certificates`], or if a certificate is invalid or none can have issued another.
pub fn authorities(bytes: &[u8]) -> Result<RootCertStore, String> {
    let all = certificates(bytes)?;
    if !all.iter().any(may_be_trusted) {
        return Err("holds no CA certificate: use the certificate of the authority that issued it".to_owned());
    }
    let mut roots = RootCertStore::empty();
    for certificate in all {
        roots.add(certificate).map_err(|_| "holds a malformed certificate: copy the file again")?;
    }
    Ok(roots)
}

/// Whether a certificate is an authority's or self-signed. One that does not parse may be a root of X.509 version 1.
fn may_be_trusted(certificate: &CertificateDer<'_>) -> bool {
    parse(certificate).is_none_or(|parsed| parsed.is_ca() || parsed.issuer().as_raw() == parsed.subject().as_raw())
}

/// Why a key cannot be used with the certificate in the file `certificate`.
#[must_use]
pub fn key_problem(error: &rustls::Error, certificate: &std::path::Path) -> String {
    match error {
        rustls::Error::InconsistentKeys(_) => format!("is not the key of the first certificate in {}", certificate.display()),
        _ => "holds a damaged or unsupported key: use ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits".to_owned(),
    }
}

/// Checks everything that clients require of a node's certificate, except its dates, its issuer and a particular name.
///
/// # Errors
/// If every client would refuse it.
pub fn check_server(certificate: &CertificateDer<'_>) -> Result<(), String> {
    check_usage(certificate, KeyUsage::server_auth(), "node")?;
    if hosts(certificate).is_empty() {
        let remedy = "issue one that names the node's hosts, for example with `cairn certs node`";
        return Err(format!("holds a certificate without a DNS name or an IP address as subject alternative name: {remedy}"));
    }
    Ok(())
}

/// Like [`check_server`], for a client's certificate, which needs no name.
///
/// # Errors
/// If every node would refuse it.
pub fn check_client(certificate: &CertificateDer<'_>) -> Result<(), String> {
    check_usage(certificate, KeyUsage::client_auth(), "client")
}

fn check_usage(certificate: &CertificateDer<'_>, usage: KeyUsage, holder: &str) -> Result<(), String> {
    let problem = match usage_error(certificate, usage) {
        // The issuer is checked last.
        Some(webpki::Error::UnknownIssuer) => return Ok(()),
        Some(webpki::Error::CaUsedAsEndEntity) => format!("starts with a CA's certificate, which a {holder} cannot present"),
        Some(webpki::Error::RequiredEkuNotFoundContext(_) | webpki::Error::EmptyEkuExtension) => {
            format!("holds a certificate that was not issued for a {holder} (see its extended key usage)")
        }
        _ => return Err(NOT_X509.to_owned()),
    };
    Err(format!("{problem}: issue one that fits, for example with `cairn certs {holder}`"))
}

/// The first error of the verifier that TLS uses, at a time when the certificate is valid. `None` if it is malformed.
fn usage_error(certificate: &CertificateDer<'_>, usage: KeyUsage) -> Option<webpki::Error> {
    EndEntityCert::try_from(certificate).ok()?.verify_for_usage(&[], &[], &[], expiry(certificate)?, usage, None, None).err()
}

/// `None` if TLS would refuse the certificate as malformed.
fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    EndEntityCert::try_from(certificate).ok()?;
    Some(x509_parser::parse_x509_certificate(certificate).ok()?.1)
}

/// The end of a certificate's validity, or `None` if it is malformed.
#[must_use]
pub fn expiry(certificate: &CertificateDer<'_>) -> Option<UnixTime> {
    let parsed = parse(certificate).filter(|parsed| parsed.validity.not_before <= parsed.validity.not_after)?;
    Some(UnixTime::since_unix_epoch(Duration::from_secs(parsed.validity.not_after.timestamp().try_into().ok()?)))
}

/// Whether a certificate's validity begins after `now`.
#[must_use]
pub fn is_early(certificate: &CertificateDer<'_>, now: UnixTime) -> bool {
    parse(certificate).is_some_and(|parsed| i128::from(parsed.validity.not_before.timestamp()) > i128::from(now.as_secs()))
}

/// The DNS names, in lower case, and the IP addresses for which a certificate is valid.
#[must_use]
pub fn hosts(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok(parsed) = EndEntityCert::try_from(certificate) else { return Vec::new() };
    let mut hosts: Vec<_> = parsed.valid_dns_names().map(str::to_ascii_lowercase).collect();
    // webpki lists IP addresses only in the error for a name that does not match.
    let no_host = ServerName::try_from("invalid").expect("it is a DNS name");
    if let Err(webpki::Error::CertNotValidForName(found)) = parsed.verify_is_valid_for_subject_name(&no_host) {
        let addresses = found.presented.iter().filter_map(|name| name.strip_prefix("IpAddress(")?.strip_suffix(')'));
        hosts.extend(addresses.map(str::to_owned));
    }
    hosts
}

/// Whether a certificate is valid for a DNS name or an IP address, or lists the same wildcard.
#[must_use]
pub fn is_valid_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(parsed) = EndEntityCert::try_from(certificate) else { return false };
    match ServerName::try_from(host.trim_matches(['[', ']'])) {
        Ok(name) => parsed.verify_is_valid_for_subject_name(&name).is_ok(),
        Err(_) => parsed.valid_dns_names().any(|name| name.eq_ignore_ascii_case(host)),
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
