//! Signing in with a token, or with the [key](crate::access::ConsoleKey) on a node without access control.
//!
//! The cookie holds a session id and not the token, because a browser sends cookies to every port of a host, and the token may
//! allow writes. A session stands for its token's hash, which is looked up in the current policy on every request.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use askama::Template;
use axum::Form;
use axum::extract::{FromRequest, Request, State};
use axum::http::request::Parts;
use axum::http::uri::PathAndQuery;
use axum::http::{HeaderMap, HeaderName, StatusCode, Uri, header};
use axum::response::{Html, IntoResponse, Redirect, Response};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use cairn_api::v1::{Failure, Reason};
use rand::RngExt;
use ring::hmac;
use serde::Deserialize;
use tokio::time::Instant;

use super::{Console, Frame, PAGES, format, origin, problem, render, security};
use crate::access::token_hash;
use crate::core::Core;

const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// Beyond this, signing in ends the token's oldest session. There is no limit for all tokens, which one holder could use up.
const SESSIONS_PER_TOKEN_MAX: usize = 64;

/// The sessions of one node, oldest first.
#[derive(Default)]
pub(super) struct Sessions(Mutex<VecDeque<Session>>);

struct Session {
    /// Hashed, so that the time of a lookup reveals nothing about the id.
    id_hash: String,
    token_hash: String,
    ends: Instant,
}

impl Sessions {
    /// The hash of the token that the request's session was opened with.
    pub(super) fn token_hash(&self, core: &Core, headers: &HeaderMap) -> Option<String> {
        let (id_hash, now) = (token_hash(session_id(core, headers)?), Instant::now());
        let sessions = self.lock();
        sessions.iter().find(|session| session.id_hash == id_hash && now < session.ends).map(|session| session.token_hash.clone())
    }

    /// Returns the id of a new session. It is keyed with the token, because the node's random seed need not be secret.
    fn open(&self, core: &Core, token: &str, hash: String) -> String {
        let nonce: [u8; 32] = core.random.lock().unwrap_or_else(PoisonError::into_inner).random();
        let id = BASE64_URL_SAFE_NO_PAD.encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, token.as_bytes()), &nonce));
        let (mut sessions, now) = (self.lock(), Instant::now());
        sessions.retain(|session| now < session.ends);
        let of_token: Vec<_> = (0..sessions.len()).filter(|index| sessions[*index].token_hash == hash).collect();
        if of_token.len() >= SESSIONS_PER_TOKEN_MAX {
            sessions.remove(of_token[0]);
        }
        sessions.push_back(Session { id_hash: token_hash(&id), token_hash: hash, ends: now + SESSION_LIFETIME });
        id
    }

    fn close(&self, core: &Core, headers: &HeaderMap) {
        if let Some(id_hash) = session_id(core, headers).map(token_hash) {
            self.lock().retain(|session| session.id_hash != id_hash);
        }
    }

    /// Ends the sessions of a revoked token, so that they stay ended if it is added back.
    pub(super) fn close_all_of(&self, token_hash: &str) {
        self.lock().retain(|session| session.token_hash != token_hash);
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Session>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Differs between nodes, which may share a host name.
fn cookie_name(core: &Core) -> String {
    format!("cairn-{:08x}", crc32fast::hash(core.identity.instance_id.as_bytes()))
}

fn session_id<'a>(core: &Core, headers: &'a HeaderMap) -> Option<&'a str> {
    let name = cookie_name(core);
    // Cookies of other applications on this host may hold any bytes.
    let cookies = headers.get_all(header::COOKIE).into_iter().flat_map(|list| list.as_bytes().split(|byte| *byte == b';'));
    cookies
        .filter_map(|cookie| std::str::from_utf8(cookie).ok())
        .find_map(|cookie| cookie.trim().strip_prefix(&name)?.strip_prefix('='))
}

/// The header that sets the session cookie. An empty id deletes it. `Lax` lets links from other sites work, and no `GET` changes
/// stored data.
pub(super) fn cookie(core: &Core, request: &Parts, id: &str) -> [(HeaderName, String); 1] {
    let secure = if security(request).is_tls() { "; Secure" } else { "" };
    let expiry = if id.is_empty() { "; Max-Age=0" } else { "" };
    [(header::SET_COOKIE, format!("{}={id}; HttpOnly; SameSite=Lax{secure}{expiry}", cookie_name(core)))]
}

/// Redirects to a page, and sets the session [`cookie`].
fn redirect(core: &Core, request: &Parts, id: &str, next: &str) -> Response {
    let is_page = |next: &PathAndQuery| next.as_str().is_ascii() && PAGES.iter().any(|(path, _)| *path == next.path());
    let next = next.parse().ok().filter(is_page).map_or_else(|| "./".to_owned(), |next| format!(".{next}"));
    (cookie(core, request, id), Redirect::to(&next)).into_response()
}

/// A page's address without the key, which must not stay in the address bar or return in a page.
pub(super) fn without_key(uri: &Uri) -> String {
    let others: Vec<_> =
        uri.query().unwrap_or_default().split('&').filter(|it| !it.is_empty() && !it.starts_with("key=")).collect();
    if others.is_empty() { uri.path().to_owned() } else { format!("{}?{}", uri.path(), others.join("&")) }
}

/// What the page asks for.
enum Wanted {
    Token,
    /// There is no form, so that the token is not sent in plain text.
    Tls,
    /// With the path of its file, unless the visitor may be another web site.
    Key(Option<String>),
    KeyInMemory,
    /// The node could not store a key.
    Nothing,
}

#[derive(Template)]
#[template(path = "sign_in.html")]
struct SignInPage<'a> {
    frame: Frame,
    wanted: Wanted,
    next: &'a str,
    error: Option<String>,
}

impl Console {
    /// Asks for a token or the key, to continue at the page `next`.
    pub(super) fn ask(&self, core: &Core, request: &Parts, next: &str, refusal: Option<&Failure>) -> Response {
        let sees_cluster = core.gate.is_none() && !self.may_be_rebound(request);
        let wanted = match (&core.gate, core.console_key.as_ref().map(|key| &key.path)) {
            (Some(gate), _) if gate.accepts_tokens(security(request)) => Wanted::Token,
            (Some(_), _) => Wanted::Tls,
            (None, Some(Some(path))) => Wanted::Key(sees_cluster.then(|| path.display().to_string())),
            (None, Some(None)) => Wanted::KeyInMemory,
            (None, None) => Wanted::Nothing,
        };
        let frame = Frame { node_id: sees_cluster.then_some(core.identity.node_id.0), ..Frame::default() };
        let page = SignInPage { frame, wanted, next, error: refusal.map(|failure| format::sentence(&failure.message)) };
        (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], Html(render(&page))).into_response()
    }

    /// Opens a session and continues at the page `next`, or asks again.
    pub(super) fn sign_in(&self, core: &Core, request: &Parts, secret: &str, next: &str) -> Response {
        let hash = match (&core.gate, &core.console_key) {
            (Some(gate), _) => gate.sign_in(secret, security(request)),
            (None, Some(key)) if key.matches(secret) => Ok(token_hash(key.reveal())),
            (None, _) => Err(Failure::new(Reason::Unauthenticated, "this is not the key of this node; each node has its own")),
        };
        match hash {
            Ok(hash) => {
                self.sessions.close(core, &request.headers);
                redirect(core, request, &self.sessions.open(core, secret, hash), next)
            }
            Err(failure) => self.ask(core, request, next, Some(&failure)),
        }
    }
}

fn has_sign_in(core: &Core) -> bool {
    core.gate.is_some() || core.console_key.is_some()
}

/// Another site can neither guess the key nor change who is signed in with it. So its forms also work behind a proxy that
/// replaces `Host`.
fn is_forged(core: &Core, request: &Parts) -> bool {
    core.gate.is_some() && origin::is_cross_origin(&request.headers)
}

pub(super) async fn form(State(console): State<Arc<Console>>, request: Parts) -> Response {
    match console.core() {
        Some(core) if has_sign_in(&core) => console.ask(&core, &request, "/", None),
        _ => Redirect::to("./").into_response(),
    }
}

#[derive(Deserialize)]
struct SignIn {
    /// Or the key.
    token: String,
    #[serde(default)]
    next: String,
}

pub(super) async fn submit(State(console): State<Arc<Console>>, parts: Parts, request: Request) -> Response {
    let Some(core) = console.core() else { return console.starting() };
    if !has_sign_in(&core) {
        return Redirect::to("./").into_response();
    }
    if is_forged(&core, &parts) {
        return from_another_site();
    }
    let deadline = Duration::from_millis(core.settings.limits.handshake_deadline_ms);
    let receiving = tokio::time::timeout(deadline, Form::<SignIn>::from_request(request, &()));
    let form = match core.stopping.run_until_cancelled(receiving).await {
        Some(Ok(Ok(Form(form)))) => form,
        Some(Ok(Err(rejection))) => return rejection.into_response(),
        Some(Err(_)) | None => return StatusCode::REQUEST_TIMEOUT.into_response(),
    };
    console.sign_in(&core, &parts, &form.token, &form.next)
}

pub(super) async fn sign_out(State(console): State<Arc<Console>>, request: Parts) -> Response {
    let Some(core) = console.core() else { return console.starting() };
    if is_forged(&core, &request) {
        return from_another_site();
    }
    console.sessions.close(&core, &request.headers);
    redirect(&core, &request, "", "/")
}

fn from_another_site() -> Response {
    problem(&Frame::default(), StatusCode::FORBIDDEN, "Access denied", "the form was sent from another site")
}
