//! The page of the audit trail, from this node's replicas.

use askama::Template;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use cairn_api::v1::{self, Failure, Reason};

use super::{Frame, Visit, format, render};
use crate::access::HIDDEN_ID;
use crate::audit;

const PAGE_ENTRIES: u32 = 100;

#[derive(Template)]
#[template(path = "audit.html")]
struct AuditPage<'a> {
    frame: &'a Frame,
    entries: &'a [v1::AuditEntry],
    is_first: bool,
    /// Empty on the last page.
    older: String,
}

/// The page, its parameter and the number that lead to the first event that an entry names, as in "event 2" or "events 1 to 9".
fn first_event(entry: &v1::AuditEntry) -> Option<(&'static str, &'static str, u64)> {
    if ["", HIDDEN_ID].contains(&entry.persistence_id.as_str()) {
        return None;
    }
    let mut words = entry.detail.split([' ', ':', ',']);
    let is_one = words.find(|word| matches!(*word, "event" | "events"))? == "event";
    let number = words.next()?.parse().ok()?;
    Some(if is_one { ("event", "number", number) } else { ("journal", "at", number) })
}

pub(super) async fn page(visit: &Visit) -> Result<String, Failure> {
    let grants = visit.browser.caller.grants()?;
    if !grants.may_administer() {
        return Err(Failure::new(Reason::Denied, "the audit trail needs the role `admin`"));
    }
    let before = BASE64_URL_SAFE_NO_PAD.decode(visit.parameters.text("before"));
    let cut_off = || Failure::new(Reason::Invalid, "the link to this page was cut off");
    let before = before.map_err(|_| cut_off())?;
    let (is_first, request) = (before.is_empty(), v1::ListAuditRequest { page_token: before.into(), limit: PAGE_ENTRIES });
    let page = audit::list(&visit.browser.core, request, &grants).await;
    let page = page.map_err(|failure| if failure.reason() == Reason::Invalid { cut_off() } else { failure })?;
    let older = BASE64_URL_SAFE_NO_PAD.encode(page.next_page_token);
    Ok(render(&AuditPage { frame: &visit.frame, entries: &page.entries, is_first, older }))
}
