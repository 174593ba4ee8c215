//! The parameters in a page's address. People type, paste and truncate them, so errors are in plain words.

use std::collections::BTreeMap;

use axum::extract::Query;
use axum::http::Uri;
use cairn_api::v1::{Failure, Reason};
use cairn_machine::{TimeRange, Timestamp};

use crate::text::times::{self, Purpose};

pub(super) struct Parameters(BTreeMap<String, String>);

impl Parameters {
    pub(super) fn of(uri: &Uri) -> Self {
        // Any query is a valid map of strings.
        Self(Query::try_from_uri(uri).map(|Query(parameters)| parameters).unwrap_or_default())
    }

    /// Empty if it is absent.
    pub(super) fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub(super) fn flag(&self, name: &str) -> bool {
        self.text(name) == "true"
    }

    pub(super) fn id(&self) -> Result<&str, Failure> {
        Some(self.text("id")).filter(|id| !id.is_empty()).ok_or_else(|| incomplete("journal"))
    }

    /// Accepts a sequence number as the pages print it, such as `1,234` or `#1234`.
    pub(super) fn number(&self, name: &str) -> Result<Option<u64>, Failure> {
        let text = trim(self.text(name));
        if text.is_empty() {
            return Ok(None);
        }
        let digits = text.trim_start_matches('#').replace(|c: char| c == ',' || c.is_whitespace(), "");
        let invalid = |_| Failure::new(Reason::Invalid, format!("“{text:.40}” is not a sequence number; use one such as 1,234"));
        digits.parse().map(Some).map_err(invalid)
    }

    /// The times from a date, time or age on. One without an offset is in UTC, as the pages print it.
    pub(super) fn since(&self, name: &str, now: Timestamp) -> Result<TimeRange, Failure> {
        let text = trim(self.text(name));
        if text.is_empty() {
            return Ok(TimeRange::ALL);
        }
        let period = times::time(text, Purpose::Page, now);
        let period = period.map_err(|why| Failure::new(Reason::Invalid, format!("“{text:.40}” is not a time: {why}")))?;
        Ok(TimeRange::between(Some(period.times().since), None))
    }
}

/// The error for an address that lacks a parameter.
pub(super) fn incomplete(what: &str) -> Failure {
    Failure::new(Reason::Invalid, format!("this address names no {what}; the link may have been cut off"))
}

/// Removes the blanks, including invisible ones, that come with pasted text.
pub(super) fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{200b}' | '\u{feff}'))
}
