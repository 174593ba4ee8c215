//! The current policy: authenticates credentials against it, and counts and logs refusals.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use cairn_api::v1::{Failure, Reason};
use cairn_raft::LogThrottle;
use http::HeaderMap;
use tokio::sync::watch;

use super::caller::Caller;
use super::policy::{Policy, Principal, Role, token_hash};
use super::rules::Need;
use crate::error::StartError;
use crate::network::ConnectionSecurity;
use crate::runtime::reload::{self, File, Reloader, Source};
use crate::settings::{AuthSettings, Problem, Settings, TlsMode, TlsSettings};
use crate::telemetry::metrics::Metrics;

/// Whether other machines can use the client port, which is bound to `address`, without credentials. Only TCP has IP addresses.
pub(crate) fn is_open_to_anyone(tls: &TlsSettings, gate: Option<&Gate>, address: &str) -> bool {
    is_open(tls, gate.map(|gate| Arc::clone(&gate.policy.borrow())).as_deref(), address)
}

fn is_open(tls: &TlsSettings, policy: Option<&Policy>, address: &str) -> bool {
    let is_reachable = address.parse::<SocketAddr>().is_ok_and(|address| !address.ip().to_canonical().is_loopback());
    let requires_credentials = tls.mode() == TlsMode::Required && tls.client_ca_file.is_some();
    let has_grants = policy.is_none_or(|policy| policy.anonymous.as_deref().is_some_and(Principal::has_grants));
    is_reachable && !requires_credentials && has_grants
}

/// The problem with `auth.file`, if it has one. This blocks.
pub(crate) fn check_file(settings: &AuthSettings) -> Option<Problem> {
    reload::load(&[source(settings)?], parse).err()
}

fn source(settings: &AuthSettings) -> Option<Source> {
    Some(("auth.file", settings.file.clone()?))
}

fn parse(files: &[File]) -> Result<Policy, Problem> {
    let policy = Policy::parse(files[0].text()?).map_err(|reason| files[0].invalid(reason))?;
    if policy.refuses_everyone() {
        tracing::warn!(file = %files[0].path.display(), "auth.file lists no credential, so the node refuses every client");
    }
    Ok(policy)
}

/// What a call presents.
pub(super) struct Credentials {
    token_hash: Option<String>,
    security: ConnectionSecurity,
}

/// The access control of one node.
pub(crate) struct Gate {
    pub(super) policy: watch::Receiver<Arc<Policy>>,
    allows_plaintext_tokens: bool,
    has_client_ca: bool,
    metrics: Metrics,
    unauthenticated_log: LogThrottle,
}

impl Gate {
    /// Loads `auth.file` and keeps it current. Returns `None` if it is not set.
    pub(crate) async fn open(
        settings: &Settings,
        reloader: &Reloader<'_>,
        metrics: &Metrics,
    ) -> Result<Option<Arc<Self>>, StartError> {
        let Some(source) = source(&settings.auth) else { return Ok(None) };
        Ok(Some(Arc::new(Self {
            policy: reloader.watch("auth", vec![source], parse).await?,
            allows_plaintext_tokens: settings.auth.allow_plaintext_tokens,
            has_client_ca: settings.tls.client_ca_file.is_some(),
            metrics: metrics.clone(),
            unauthenticated_log: LogThrottle::default(),
        })))
    }

    pub(crate) fn policy_hash(&self) -> String {
        self.policy.borrow().hash.clone()
    }

    /// See [`Policy::missing_consume_grants`].
    pub(crate) fn missing_consume_grants(&self, groups: &[(&str, &str)]) -> Vec<String> {
        self.policy.borrow().missing_consume_grants(groups)
    }

    /// Authorizes a request for `/metrics`.
    pub(crate) fn check_monitor(&self, headers: &HeaderMap, security: &ConnectionSecurity) -> Result<(), Failure> {
        const PATH: &str = "/metrics";
        let principal = self.authenticate(&self.credentials(headers, security, PATH)?, PATH)?;
        Need::Role(Role::Monitor).check(&principal).map_err(|lack| self.denied(&principal, PATH, lack, None))
    }

    /// Whether a token may be sent on this connection.
    pub(crate) fn accepts_tokens(&self, security: &ConnectionSecurity) -> bool {
        security.is_tls() || self.allows_plaintext_tokens
    }

    /// Authenticates a request to the console. `session` is the hash of the token that the browser signed in with. It counts
    /// where that token would.
    pub(crate) fn visitor(
        self: &Arc<Self>,
        request: &http::request::Parts,
        security: &ConnectionSecurity,
        session: Option<String>,
    ) -> Result<Caller, Failure> {
        let mut credentials = self.credentials(&request.headers, security, request.uri.path())?;
        credentials.token_hash = credentials.token_hash.or(session.filter(|_| self.accepts_tokens(security)));
        self.authenticate(&credentials, request.uri.path())?;
        Ok(Caller::new(Arc::clone(self), credentials, request.uri.clone(), Need::Principal))
    }

    /// Checks a token that was entered in the console, and returns its hash.
    pub(crate) fn sign_in(&self, token: &str, security: &ConnectionSecurity) -> Result<String, Failure> {
        const PATH: &str = "/sign-in";
        let credentials = self.token_credentials(token, security, PATH)?;
        let principal = self.authenticate(&credentials, PATH)?;
        tracing::info!(principal = principal.name, "signed in to the console");
        Ok(credentials.token_hash.expect("they were made from a token"))
    }

    pub(super) fn credentials(
        &self,
        headers: &HeaderMap,
        security: &ConnectionSecurity,
        method: &str,
    ) -> Result<Credentials, Failure> {
        let Some(header) = headers.get(http::header::AUTHORIZATION) else {
            return Ok(Credentials { token_hash: None, security: security.clone() });
        };
        let parts = header.to_str().ok().and_then(|text| text.split_once(' '));
        let Some((_, token)) = parts.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")) else {
            return Err(self.unauthenticated(method, "the `authorization` header must be `Bearer TOKEN`"));
        };
        self.token_credentials(token, security, method)
    }

    fn token_credentials(&self, token: &str, security: &ConnectionSecurity, method: &str) -> Result<Credentials, Failure> {
        if !self.accepts_tokens(security) {
            let message = "the token was sent without TLS: connect with TLS, or set auth.allow_plaintext_tokens on the node";
            return Err(self.unauthenticated(method, message));
        }
        Ok(Credentials { token_hash: Some(token_hash(token.trim())), security: security.clone() })
    }

    /// A token takes precedence over a certificate. An unknown token is refused even if `anonymous` has grants, so that a mistake
    /// shows before those are removed.
    pub(super) fn authenticate(&self, credentials: &Credentials, method: &str) -> Result<Arc<Principal>, Failure> {
        let security = &credentials.security;
        let names = security.names();
        // `anonymous` covers only the connections that mutual TLS would accept without `auth.file`. That includes plain text
        // unless `tls.mode` is `required`.
        let lacks_certificate = self.has_client_ca && security.is_tls() && !security.has_certificate();
        let found = {
            let policy = self.policy.borrow();
            match &credentials.token_hash {
                Some(hash) => policy.by_token.get(hash).cloned(),
                None if lacks_certificate => None,
                None => names.iter().find_map(|name| policy.by_certificate.get(name)).or(policy.anonymous.as_ref()).cloned(),
            }
        };
        found.ok_or_else(|| match (&credentials.token_hash, names) {
            (Some(_), _) => {
                self.unauthenticated(method, "the token is unknown or was revoked: its hash is not in the node's auth.file")
            }
            (None, _) if !security.has_certificate() => {
                self.unauthenticated(method, "the node requires a token or a client certificate, and the call has neither")
            }
            (None, names) => {
                let message = format!("the call has no token, and auth.file lists none of the certificate's names {names:?}");
                self.unauthenticated(method, &message)
            }
        })
    }

    fn unauthenticated(&self, method: &str, message: &str) -> Failure {
        self.metrics.unauthenticated.inc();
        if self.unauthenticated_log.is_due() {
            tracing::warn!(method, reason = message, "refused an unauthenticated call");
        }
        Failure::new(Reason::Unauthenticated, message)
    }

    /// `lack` continues a sentence about the principal. The persistence id or prefix is only logged.
    pub(super) fn denied(&self, principal: &Principal, method: &str, lack: impl fmt::Display, id: Option<&str>) -> Failure {
        self.metrics.denied.inc();
        if principal.denial_log.is_due() {
            tracing::warn!(principal = principal.name, method, reason = %lack, persistence_id = id, "denied a call");
        }
        let message = if principal.is_anonymous() {
            format!("a caller without a token or a listed certificate {lack}")
        } else {
            format!("principal {:?} {lack}", principal.name)
        };
        Failure::new(Reason::Denied, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_tcp_port_beyond_loopback_is_open_to_anyone() {
        for (address, expected) in [
            ("0.0.0.0:1", true),
            ("10.0.0.1:1", true),
            ("[::]:1", true),
            ("127.0.0.1:1", false),
            ("[::1]:1", false),
            ("pipe:1", false),
        ] {
            assert_eq!(is_open_to_anyone(&TlsSettings::default(), None, address), expected, "{address}");
        }
    }

    #[test]
    fn port_is_open_if_a_caller_without_credentials_connects_and_has_grants() {
        for (text, has_grants) in [
            (None, true),
            (Some("[principals]"), false),
            (Some("[anonymous]"), false),
            (Some("[anonymous]\nwrite = ['a|']"), true),
            (Some("[anonymous]\ndelete = ['']"), true),
            (Some("[anonymous]\nroles = ['admin']"), true),
        ] {
            let policy = text.map(|text| Policy::parse(text).expect("is valid"));
            for (mode, client_ca_file, connects) in [
                (TlsMode::Off, Some("ca.crt"), true),
                (TlsMode::Optional, Some("ca.crt"), true),
                (TlsMode::Required, None, true),
                (TlsMode::Required, Some("ca.crt"), false),
            ] {
                let tls =
                    TlsSettings { mode: Some(mode), client_ca_file: client_ca_file.map(Into::into), ..TlsSettings::default() };
                assert_eq!(is_open(&tls, policy.as_ref(), "0.0.0.0:1"), has_grants && connects, "{text:?} {tls:?}");
            }
        }
    }
}
