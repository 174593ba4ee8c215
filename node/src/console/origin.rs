//! Checks of where a request comes from.
//!
//! Any web site can make a browser send requests to loopback, and read the responses by pointing its own name there (DNS
//! rebinding). Such a request still carries that name in its `Host` header. A reverse proxy may send a loopback `Host`
//! for a remote caller, but most add a header of their own.

use std::net::IpAddr;

use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, header};

use crate::settings::{Settings, TlsMode};

/// Whether a caller without credentials may see any page of a loopback listener. The error gives the cause and the remedy.
pub(super) fn check_local(settings: &Settings, listens_on_loopback: bool, headers: &HeaderMap) -> Result<(), &'static str> {
    if settings.console.show_journals || !listens_on_loopback {
        Ok(())
    } else if is_proxied(headers) {
        Err("this node has no access control, and the request came through a proxy. Set auth.file so that the console asks for \
             a token, or set console.show_journals = true to show it, with all journals, to everyone who can reach the proxy")
    } else if !has_loopback_host(headers) {
        Err("this node has no access control, and the request does not name a loopback host. Open the console at localhost or \
             127.0.0.1, set auth.file so that it asks for a token, or set console.show_journals = true")
    } else {
        Ok(())
    }
}

/// Whether a caller without credentials, who has passed [`check_local`], may also see journals.
pub(super) fn check_journals(settings: &Settings, listens_on_loopback: bool, request: &Parts) -> Result<(), &'static str> {
    let requires_certificate = settings.tls.mode() == TlsMode::Required && settings.tls.client_ca_file.is_some();
    if settings.console.show_journals {
        Ok(())
    } else if !listens_on_loopback {
        Err("this node has no access control, and its HTTP port is open to other machines. Set auth.file so that the console \
             asks for a token, or set console.show_journals = true to show journals to everyone who can reach this port")
    } else if requires_certificate && !super::security(request).has_certificate() {
        Err("this node requires a client certificate. Install one in your browser, set auth.file so that the console asks for \
             a token, or set console.show_journals = true")
    } else {
        Ok(())
    }
}

fn is_proxied(headers: &HeaderMap) -> bool {
    let mut names = headers.keys().map(header::HeaderName::as_str);
    names.any(|name| matches!(name, "forwarded" | "x-real-ip" | "via") || name.starts_with("x-forwarded-"))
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
            assert_eq!(check_journals(&settings, true, &request).is_ok(), certificate.is_some());
        }
    }
}
