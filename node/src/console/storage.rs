//! The storage page: what `Maintenance.Stats` finds.
//!
//! A scan may take minutes, so it runs in a task for as long as a page keeps asking for it. Visitors with the same grants share it.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use askama::Template;
use cairn_api::v1::stats_request::By;
use cairn_api::v1::{self, Failure, Reason};
use cairn_machine::Timestamp;
use tokio::sync::{Notify, watch};

use super::{Frame, Visit, format, render};
use crate::access::Visible;
use crate::core::Core;
use crate::error::rpc_error::{self, RETRY_LATER};
use crate::maintenance::{Progress, stats};

/// The names in an address, and the titles.
const GROUPINGS: [(&str, &str, By); 3] =
    [("type", "Entity type", By::EntityType), ("tag", "Tag", By::Tag), ("manifest", "Manifest", By::Manifest)];
const SCANS_KEPT: usize = 8;
const SCANS_RUNNING_MAX: usize = 2;
/// A page waits this long for the result before it shows the progress.
const RESULT_WAIT: Duration = Duration::from_secs(1);
/// A scan ends if no page has asked for it for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(15);
const RESULT_LIFETIME_MICROS: i64 = 600_000_000;
/// An empty result is likely to be wrong soon, so it is kept only for the page that waits for it.
const EMPTY_LIFETIME_MICROS: i64 = 2_000_000;
const ROWS_MAX: usize = 100;

/// The latest scans, oldest first.
#[derive(Default)]
pub(super) struct Scans(Mutex<VecDeque<Arc<Scan>>>);

struct Scan {
    key: (Arc<[String]>, By, String),
    started: Timestamp,
    progress: Progress,
    wanted: Notify,
    was_shown: AtomicBool,
    /// With the time at which it ended.
    result: watch::Sender<Option<(Result<v1::Stats, Failure>, Timestamp)>>,
}

impl Scans {
    /// A scan that has started after `after`, and is still running or has a recent result.
    fn get(&self, core: &Arc<Core>, visible: Visible, by: By, separator: &str, after: Timestamp) -> Result<Arc<Scan>, Failure> {
        let (mut scans, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), core.clock.now());
        let key = (visible.prefixes(), by, separator.to_owned());
        scans.retain(|scan| match &*scan.result.borrow() {
            None => true,
            Some((result, ended)) => {
                let lifetime = match result.as_ref().map(|stats| stats.total.as_ref().map_or(0, |total| total.events)) {
                    Ok(1..) => RESULT_LIFETIME_MICROS,
                    Ok(0) if !scan.was_shown.load(Ordering::Relaxed) => EMPTY_LIFETIME_MICROS,
                    _ => return false,
                };
                now.0 - ended.0 < lifetime && (scan.key != key || scan.started > after)
            }
        });
        if let Some(scan) = scans.iter().find(|scan| scan.key == key) {
            return Ok(Arc::clone(scan));
        }
        let is_running = |scan: &Arc<Scan>| scan.result.borrow().is_none();
        if scans.iter().filter(|scan| is_running(scan)).count() >= SCANS_RUNNING_MAX {
            return Err(Failure::overloaded("scans", RETRY_LATER));
        }
        if let Some(oldest) = scans.iter().position(|scan| !is_running(scan)).filter(|_| scans.len() >= SCANS_KEPT) {
            scans.remove(oldest);
        }
        let (progress, wanted, was_shown, result) = Default::default();
        let scan = Arc::new(Scan { key, started: now, progress, wanted, was_shown, result });
        scans.push_back(Arc::clone(&scan));
        tokio::spawn(Arc::clone(&scan).run(Arc::clone(core), visible));
        Ok(scan)
    }
}

impl Scan {
    async fn run(self: Arc<Self>, core: Arc<Core>, visible: Visible) {
        let abandoned = async { while tokio::time::timeout(ABANDONED_AFTER, self.wanted.notified()).await.is_ok() {} };
        let result = tokio::select! {
            biased;
            () = core.stopping.cancelled() => Err(rpc_error::stopping()),
            () = abandoned => Err(Failure::new(Reason::Unavailable, "the scan has stopped; reload the page")),
            result = stats::scan(&core, &visible, self.key.1, &self.key.2, &self.progress) => result,
        };
        self.result.send_replace(Some((result, core.clock.now())));
    }
}

struct Table<'a> {
    id: &'static str,
    title: &'static str,
    rows: &'a [v1::Usage],
}

#[derive(Template)]
#[template(path = "storage.html")]
struct StoragePage<'a> {
    frame: &'a Frame,
    by: &'a str,
    separator: &'a str,
    started: Timestamp,
    age: String,
    progress: v1::ScanProgress,
    /// `None` while the scan runs.
    total: Option<&'a v1::Usage>,
    tables: Vec<Table<'a>>,
    has_more_groups: bool,
    is_approximate: bool,
}

pub(super) async fn page(scans: &Scans, visit: &Visit) -> Result<String, Failure> {
    let (parameters, visible) = (&visit.parameters, visit.browser.caller.authorize_prefix("")?);
    let (by, title, grouping) = GROUPINGS.into_iter().find(|(name, ..)| *name == parameters.text("by")).unwrap_or(GROUPINGS[0]);
    let separator = Some(parameters.text("separator")).filter(|separator| !separator.is_empty()).unwrap_or("|");
    // A time in the future would discard every result.
    let after = parameters.text("after").parse().ok().filter(|after| *after <= visit.browser.core.clock.now().0);
    let scan = scans.get(&visit.browser.core, visible, grouping, separator, Timestamp(after.unwrap_or(0)))?;
    scan.wanted.notify_one();
    let mut result = scan.result.subscribe();
    let _ = tokio::time::timeout(RESULT_WAIT, async { result.wait_for(Option::is_some).await.is_ok() }).await;
    let stats = result.borrow().clone().map(|(result, _)| result).transpose()?;
    scan.was_shown.fetch_or(stats.is_some(), Ordering::Relaxed);
    let age_micros = u64::try_from(visit.browser.core.clock.now().0 - scan.started.0).unwrap_or(0);
    let tables = stats.iter().flat_map(|stats| {
        let groups = Table { id: "groups", title, rows: &stats.groups[..stats.groups.len().min(ROWS_MAX)] };
        [groups, Table { id: "largest", title: "Persistence id", rows: &stats.largest_journals }]
    });
    Ok(render(&StoragePage {
        frame: &visit.frame,
        by,
        separator,
        started: scan.started,
        age: format::duration(age_micros / 1_000_000),
        progress: scan.progress.get(),
        total: stats.as_ref().and_then(|stats| stats.total.as_ref()),
        tables: tables.collect(),
        has_more_groups: stats.as_ref().is_some_and(|stats| stats.groups.len() > ROWS_MAX),
        is_approximate: stats.as_ref().is_some_and(|stats| stats.is_approximate),
    }))
}
