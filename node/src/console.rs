//! The web console: read-only pages on the HTTP port, rendered from the templates in `templates/`.
//!
//! A page is live because its script fetches it again. So there is no second API, and every refresh is authorized anew.
//!
//! Invariants
//! - Every page passes [`admit`](Console::admit), and reads journals only through a [`Browser`].
//! - Stored data reaches the browser only as escaped text. The content security policy allows only the embedded assets.

mod address;
mod assets;
mod audit;
mod browse;
mod cluster;
mod consumers;
mod format;
mod journals;
mod notes;
mod origin;
mod sign_in;
mod storage;
mod views;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use askama::Template;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::routing::get;
use axum::{Router, middleware};
use cairn_api::readiness::NotReady;
use cairn_api::v1::{Failure, Reason};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::access::Caller;
use crate::core::{Core, CoreSlot};
use crate::error::rpc_error;
use crate::network::ConnectionSecurity;
use crate::settings::is_loopback;
use address::Parameters;
use browse::Browser;
use sign_in::Sessions;

/// Pages are rendered on the threads that run Raft, so only this many are in progress at once. Others wait.
const PAGES_MAX: usize = 8;
/// Fits a token and the address of any page.
const FORM_BYTES_MAX: usize = 32 * 1024;

const SECURITY_HEADERS: [(HeaderName, &str); 6] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; \
         base-uri 'none'; frame-ancestors 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::X_FRAME_OPTIONS, "DENY"),
    (header::REFERRER_POLICY, "same-origin"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Page {
    Cluster,
    Journals,
    Journal,
    Event,
    Snapshots,
    Snapshot,
    Tags,
    Consumers,
    Storage,
    Audit,
}

/// All at the top level, so that links are relative and work under any prefix of a proxy.
const PAGES: [(&str, Page); 10] = [
    ("/", Page::Cluster),
    ("/journals", Page::Journals),
    ("/journal", Page::Journal),
    ("/event", Page::Event),
    ("/snapshots", Page::Snapshots),
    ("/snapshot", Page::Snapshot),
    ("/tags", Page::Tags),
    ("/consumers", Page::Consumers),
    ("/storage", Page::Storage),
    ("/audit", Page::Audit),
];

/// Closes the connection of a request.
#[derive(Clone)]
pub(crate) struct Abort(pub CancellationToken);

struct Console {
    core: CoreSlot,
    readiness: watch::Receiver<Vec<NotReady>>,
    listens_on_loopback: bool,
    sessions: Sessions,
    surveys: cluster::Surveys,
    scans: storage::Scans,
    pages: Semaphore,
}

/// The console's routes, for a port that is bound to `address`. They need the extensions [`ConnectionSecurity`] and [`Abort`].
pub(crate) fn routes(core: CoreSlot, readiness: watch::Receiver<Vec<NotReady>>, address: &str) -> Router {
    let (listens_on_loopback, pages) = (is_loopback(address), Semaphore::new(PAGES_MAX));
    let console = Console {
        core,
        readiness,
        listens_on_loopback,
        sessions: Sessions::default(),
        surveys: cluster::Surveys::default(),
        scans: storage::Scans::default(),
        pages,
    };
    let mut routes = Router::new()
        .route("/assets/{name}", get(assets::serve))
        .route("/sign-in", get(sign_in::form).post(sign_in::submit))
        .route("/sign-out", get(async || Redirect::to("./")).post(sign_in::sign_out))
        .fallback(unknown_path);
    for (path, page) in PAGES {
        routes =
            routes.route(path, get(move |State(console): State<Arc<Console>>, request: Request| serve(console, page, request)));
    }
    routes
        .route_layer(DefaultBodyLimit::max(FORM_BYTES_MAX))
        .layer(middleware::map_response(with_security_headers))
        .with_state(Arc::new(console))
}

async fn with_security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.extend(SECURITY_HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value))));
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}

/// What surrounds every page.
#[derive(Clone, Default)]
struct Frame {
    /// The relative path to the top level. Empty except on the page of an unknown path.
    root: String,
    /// The selected entry of the navigation.
    section: &'static str,
    /// The node that serves the page. `None` until the visitor is admitted.
    node_id: Option<u64>,
    principal: Option<String>,
    can_sign_in: bool,
    can_sign_out: bool,
    /// Whether this node's replicas may lack acknowledged writes.
    may_be_stale: bool,
}

/// An admitted request for a page.
struct Visit {
    browser: Browser,
    frame: Frame,
    parameters: Parameters,
    has_mistake: AtomicBool,
}

impl Visit {
    /// The message for a mistyped field of a form. The page is rendered with it, so that the visitor can correct the field.
    fn mistake(&self, failure: &Failure) -> String {
        self.has_mistake.store(true, Ordering::Relaxed);
        format::failure(failure)
    }
}

async fn serve(console: Arc<Console>, page: Page, request: Request) -> Response {
    let (request, _) = request.into_parts();
    let Some(core) = console.core() else { return console.starting() };
    let visit = match console.admit(&core, page, &request) {
        Ok(visit) => visit,
        Err(response) => return *response,
    };
    let rendering = async {
        match page {
            Page::Cluster => {
                // Without a permit, so that a slow peer delays no other page.
                let survey = console.surveys.recent(&core).await;
                console.with_permit(async { cluster::page(&visit, &survey) }).await
            }
            Page::Journals => console.with_permit(journals::list(&visit)).await,
            Page::Journal => console.with_permit(journals::events(&visit)).await,
            Page::Event => console.with_permit(journals::event(&visit)).await,
            Page::Snapshots => console.with_permit(journals::snapshots(&visit)).await,
            Page::Snapshot => console.with_permit(journals::snapshot(&visit)).await,
            Page::Tags => console.with_permit(journals::tagged(&visit)).await,
            // It waits for peers too.
            Page::Consumers => consumers::page(&visit).await,
            Page::Storage => storage::page(&console.scans, &visit).await,
            Page::Audit => console.with_permit(audit::page(&visit)).await,
        }
    };
    let late = || Failure::new(Reason::Unavailable, "the node could not read this page in time; try again, or try another node");
    let rendered = tokio::select! {
        biased;
        () = core.stopping.cancelled() => Err(rpc_error::stopping()),
        rendered = tokio::time::timeout_at(visit.browser.deadline, rendering) => rendered.unwrap_or_else(|_| Err(late())),
    };
    match rendered {
        Ok(html) => {
            let status = if visit.has_mistake.load(Ordering::Relaxed) { StatusCode::BAD_REQUEST } else { StatusCode::OK };
            (status, Html(visit.browser.account.charged(html))).into_response()
        }
        Err(failure) => failed(&visit, page, &failure),
    }
}

impl Console {
    fn core(&self) -> Option<Arc<Core>> {
        self.core.get().and_then(Weak::upgrade)
    }

    async fn with_permit<T>(&self, rendering: impl Future<Output = T>) -> T {
        let _permit = self.pages.acquire().await.expect("semaphore is never closed");
        rendering.await
    }

    /// The page of a node whose shards are not open. It says no more than `/readyz`.
    fn starting(&self) -> Response {
        let reasons: Vec<_> = self.readiness.borrow().iter().map(ToString::to_string).collect();
        let text = format!("it reports: {}. This page reloads by itself", reasons.join(", "));
        let page = problem(&Frame::default(), StatusCode::SERVICE_UNAVAILABLE, "The node is starting", &text);
        ([(header::REFRESH, "2")], page).into_response()
    }

    /// Authenticates a request, and decides whether it may see the page. The error is the response to send instead.
    fn admit(&self, core: &Arc<Core>, page: Page, request: &Parts) -> Result<Visit, Box<Response>> {
        let (parameters, next) = (Parameters::of(&request.uri), sign_in::without_key(&request.uri));
        if core.console_key.is_some() && !parameters.text("key").is_empty() {
            return Err(Box::new(self.sign_in(core, request, parameters.text("key"), &next)));
        }
        let session = self.sessions.token_hash(core, &request.headers);
        let can_sign_out = session.is_some();
        let ask_for_token = |failure: Failure| {
            let has_header = request.headers.contains_key(header::AUTHORIZATION);
            let page = self.ask(core, request, &next, (can_sign_out || has_header).then_some(&failure));
            let used_session = !has_header && core.gate.as_ref().is_some_and(|gate| gate.accepts_tokens(security(request)));
            // Its token was revoked. Without the session, the visitor has the grants of a certificate or of `anonymous` again.
            let Some(token_hash) = session.as_deref().filter(|_| used_session) else { return Box::new(page) };
            self.sessions.close_all_of(token_hash);
            Box::new((sign_in::cookie(core, request, ""), page).into_response())
        };
        let caller = match &core.gate {
            Some(gate) => gate.visitor(request, security(request), session.clone()).map_err(ask_for_token)?,
            None => Caller::unrestricted(),
        };
        let principal = caller.grants().map_err(ask_for_token)?.name().map(str::to_owned);
        // Without access control, only the key opens a session.
        let has_credential = if core.gate.is_some() { principal.is_some() } else { session.is_some() };
        let is_public = core.settings.console.show_journals || (page == Page::Cluster && !self.may_be_rebound(request));
        if !has_credential && !is_public {
            return Err(Box::new(self.ask(core, request, &next, None)));
        }
        let frame =
            Frame {
                root: String::new(),
                section: match page {
                    Page::Cluster => "cluster",
                    Page::Tags => "tags",
                    Page::Consumers => "consumers",
                    Page::Storage => "storage",
                    Page::Audit => "audit",
                    _ => "journals",
                },
                node_id: Some(core.identity.node_id.0),
                can_sign_in: core.gate.is_some() && principal.is_none(),
                can_sign_out,
                principal,
                may_be_stale: !matches!(page, Page::Cluster | Page::Consumers)
                    && core.readiness.borrow().iter().any(|reason| {
                        !matches!(reason, NotReady::ReadOnly | NotReady::TooFewVoters { .. } | NotReady::Corrupt(_))
                    }),
            };
        let Abort(abort) = request.extensions.get::<Abort>().expect("every connection has one");
        let (account, deadline) = (core.limits.memory.account(abort.clone()), Instant::now() + core.settings.request_deadline());
        let browser = Browser { core: Arc::clone(core), caller, account, deadline };
        Ok(Visit { browser, frame, parameters, has_mistake: AtomicBool::new(false) })
    }

    /// Whether the request may come from a web site that reaches this loopback listener by DNS rebinding.
    fn may_be_rebound(&self, request: &Parts) -> bool {
        self.listens_on_loopback && !origin::has_loopback_host(&request.headers)
    }
}

fn security(request: &Parts) -> &ConnectionSecurity {
    request.extensions.get().expect("every connection has one")
}

fn render(template: &impl Template) -> String {
    template.render().expect("templates only format strings and numbers")
}

#[derive(Template)]
#[template(path = "problem.html")]
struct ProblemPage<'a> {
    frame: &'a Frame,
    title: &'a str,
    message: String,
    /// The text in the search form, if that is offered.
    search: Option<&'a str>,
    readable: Option<journals::Readable>,
}

fn problem(frame: &Frame, status: StatusCode, title: &str, text: &str) -> Response {
    let page = ProblemPage { frame, title, message: format::sentence(text), search: None, readable: None };
    (status, Html(render(&page))).into_response()
}

async fn unknown_path(uri: Uri) -> Response {
    let frame = Frame { root: "../".repeat(uri.path().matches('/').count().saturating_sub(1)), ..Frame::default() };
    problem(&frame, StatusCode::NOT_FOUND, "Not found", "the console has no page at this address; the link may have been cut off")
}

/// Explains a failure, and offers a search if another journal may be what the visitor wants.
fn failed(visit: &Visit, page: Page, failure: &Failure) -> Response {
    let (status, title) = match failure.reason() {
        Reason::Invalid | Reason::TooLarge => (StatusCode::BAD_REQUEST, "Invalid request"),
        Reason::Unauthenticated => (StatusCode::UNAUTHORIZED, "Not signed in"),
        Reason::Denied => (StatusCode::FORBIDDEN, "Access denied"),
        Reason::NotFound | Reason::Gone => (StatusCode::NOT_FOUND, "Not found"),
        Reason::Damaged => (StatusCode::INTERNAL_SERVER_ERROR, "Stored data is corrupt"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "Not available"),
    };
    let readable = journals::Readable::of(visit);
    let may_search = !matches!(page, Page::Cluster | Page::Tags | Page::Consumers | Page::Storage | Page::Audit)
        && readable.as_ref().is_none_or(|it| !it.prefixes.is_empty());
    let is_search_useful = may_search && status.is_client_error();
    let page = ProblemPage {
        frame: &visit.frame,
        title,
        message: format::failure(failure),
        search: is_search_useful.then(|| visit.parameters.text("id")),
        readable: readable.filter(|_| is_search_useful),
    };
    (status, Html(render(&page))).into_response()
}
