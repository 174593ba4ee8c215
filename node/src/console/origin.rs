//! Checks of where a request comes from.
//!
//! Any web site can make a browser send requests to loopback, and read the responses by pointing its own name there (DNS
//! rebinding). Such a request still carries that name in its `Host` header.

use std::net::IpAddr;

use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, header};

use crate::settings::{Settings, TlsMode};

/// Whether a caller without credentials may see journals. The error gives the cause and the remedy.
pub(super) fn check_anonymous(settings: &Settings, listens_on_loopback: bool, request: &Parts) -> Result<(), &'static str> {
    let requires_certificate = settings.tls.mode() == TlsMode::Required && settings.tls.client_ca_file.is_some();
    if settings.console.show_journals {
        Ok(())
    } else if !listens_on_loopback {
        Err("this node has no access control, and its HTTP port is open to other machines. Set auth.file so that the console \
             asks for a token, or set console.show_journals = true to show journals to everyone who can reach this port")
    } else if !has_loopback_host(&request.headers) {
        Err("this node has no access control, and the request does not name a loopback host. Open the console at localhost or \
             127.0.0.1, set auth.file so that it asks for a token, or set console.show_journals = true")
    } else if requires_certificate && !super::security(request).has_certificate() {
        Err("this node requires a client certificate. Install one in your browser, set auth.file so that the console asks for \
             a token, or set console.show_journals = true")
    } else {
        Ok(())
    }
}

fn has_loopback_host(headers: &HeaderMap) -> bool {
    let authority = headers.get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    authority.is_some_and(|authority| {
        let host = authority.host();
        host.eq_ignore_ascii_case("localhost") || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    })
}

/// Whether another site made the browser send this form. Browsers send `Sec-Fetch-Site` only over TLS and to loopback.
pub(super) fn is_cross_origin(headers: &HeaderMap) -> bool {
    if let Some(site) = headers.get("sec-fetch-site") {
        return site != "same-origin" && site != "none";
    }
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    text(header::ORIGIN).is_some_and(|origin| origin.split_once("://").map(|(_, host)| host) != text(header::HOST))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::ConnectionSecurity;

    #[test]
    fn loopback_does_not_bypass_mutual_tls() {
        let mut settings = Settings::default();
        (settings.tls.cert_file, settings.tls.client_ca_file) = (Some("node.crt".into()), Some("ca.crt".into()));
        for certificate in [None, Some(Vec::new())] {
            let security = ConnectionSecurity::default();
            security.establish(certificate.clone());
            let request = http::Request::builder().header(header::HOST, "localhost").extension(security).body(());
            let (request, ()) = request.expect("is valid").into_parts();
            assert_eq!(check_anonymous(&settings, true, &request).is_ok(), certificate.is_some());
        }
    }
}
