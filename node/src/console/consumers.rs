//! The page of the consumer groups, or of one group. Their coordinators describe them, so it needs a quorum.

use askama::Template;
use cairn_api::v1::{self, Failure, GroupState, Reason};
use serde::Serialize;

use super::{Frame, Visit, format, render};
use crate::consume::groups;

struct GroupView {
    group: v1::ConsumerGroup,
    settings: v1::GroupSettings,
    /// A CSS class.
    level: &'static str,
    state: String,
    lag_events: String,
    lag_time: String,
}

impl GroupView {
    fn of(mut group: v1::ConsumerGroup) -> Self {
        let level = match group.state() {
            GroupState::Running if group.parked.is_empty() => "good",
            GroupState::Running | GroupState::NoMembers | GroupState::Paused => "warning",
            GroupState::BackingOff | GroupState::Stopped => "critical",
            GroupState::Unspecified => "unknown",
        };
        let mut state = group.state().text().to_owned();
        state[..1].make_ascii_uppercase();
        let lag_events = format!("{}{}", if group.lag_is_partial { "at least " } else { "" }, format::count(group.lag_events));
        let lag_time = format::duration(group.lag_millis / 1_000);
        Self { settings: group.settings.take().unwrap_or_default(), group, level, state, lag_events, lag_time }
    }

    fn blocked(&self) -> Vec<(&'static str, &v1::BlockedJournal)> {
        let parked = self.group.parked.iter().map(|blocked| ("Parked", blocked));
        parked.chain(self.group.failing.iter().map(|blocked| ("Failing", blocked))).collect()
    }
}

/// What the script adds to the charts.
#[derive(Serialize)]
struct Sample<'a> {
    /// The serving node's uptime.
    seconds: f64,
    /// Each group's name, and its lag in events and in milliseconds.
    lags: Vec<(&'a str, u64, u64)>,
}

#[derive(Template)]
#[template(path = "consumers.html")]
struct ConsumersPage<'a> {
    frame: &'a Frame,
    /// Empty on the page of all groups.
    only: &'a str,
    groups: &'a [GroupView],
    sees_all: bool,
    may_create: bool,
    /// Why the groups are unknown. The page stays, with its charts, for as long as a failover takes.
    problem: Option<String>,
    sample: String,
}

pub(super) async fn page(visit: &Visit) -> Result<String, Failure> {
    let (core, only) = (&*visit.browser.core, visit.parameters.text("group"));
    let grants = visit.browser.caller.grants()?;
    let (groups, problem) = match groups::list(core, only, &grants, visit.browser.deadline).await {
        Ok(groups) => (groups.into_iter().map(GroupView::of).collect(), None),
        Err(failure) if failure.reason() == Reason::NotFound => (Vec::new(), None),
        Err(failure) if matches!(failure.reason(), Reason::Invalid | Reason::TooLarge) => {
            return Err(Failure::new(Reason::Invalid, format!("“{only:.40}” is not the name of a consumer group")));
        }
        Err(failure) => (Vec::new(), Some(format::failure(&failure))),
    };
    let lags = groups.iter().map(|GroupView { group, .. }| (group.name.as_str(), group.lag_events, group.lag_millis)).collect();
    let sample = serde_json::to_string(&Sample { seconds: core.started.elapsed().as_secs_f64(), lags }).expect("it has no maps");
    let may_create = grants.may_administer();
    let sees_all = may_create || grants.may_monitor() || grants.readable().is_none();
    Ok(render(&ConsumersPage { frame: &visit.frame, only, groups: &groups, sees_all, may_create, problem, sample }))
}
