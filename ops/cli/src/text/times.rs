//! Times in flags, which the parser of the console reads. A flag that deletes data also refuses a time in the future, which would
//! silently select everything.

use cairn_machine::{TimeRange, Timestamp};
use cairn_node::internals::times::{self, Purpose};
use cairn_node::internals::{Clock, SystemClock};
use clap::Args;

use crate::exit::{Exit, ExitError};
use crate::output::eprint_line;

/// A time that another machine has just printed can be ahead of this machine's clock.
const SKEW_MILLIS_MAX: i64 = 10_000;
/// The digits of a present time in Unix milliseconds.
const MILLIS_DIGITS: usize = 13;

/// A time, or a day in UTC. Both bounds are inclusive, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Period {
    pub first: i64,
    pub last: i64,
}

impl Period {
    /// Whether it has not begun by this machine's clock.
    pub fn is_future(self) -> bool {
        self.first > SystemClock.now().as_millis() + SKEW_MILLIS_MAX
    }
}

impl From<times::Period> for Period {
    fn from(times::Period { first, last }: times::Period) -> Self {
        let millis = |micros: i128| micros.div_euclid(1_000).clamp(i64::MIN.into(), i64::MAX.into()) as i64;
        Self { first: millis(first), last: millis(last) }
    }
}

/// Flags that select events by time.
#[derive(Clone, Copy, Debug, Args)]
pub struct EventTimes {
    /// From this time, date or age (15m).
    #[arg(long, value_name = "TIME", value_parser = event_time)]
    since: Option<TimeRange>,
    /// Up to this time, date or age.
    #[arg(long, value_name = "TIME", value_parser = event_time)]
    until: Option<TimeRange>,
}

impl EventTimes {
    /// The selected times.
    ///
    /// # Errors
    /// If the bounds are swapped.
    pub fn range(self) -> Result<TimeRange, ExitError> {
        let times = TimeRange::between(self.since.map(|since| since.since), self.until.map(|until| until.until));
        if times.since > times.until { Err(ExitError::new(Exit::Usage, "--since is after --until")) } else { Ok(times) }
    }
}

/// Reports that `--since` or `--until` has left out events whose time is unknown.
pub fn note_undated() {
    eprint_line(format_args!("cairn: some events have no known time, and are left out; `--since 1970-01-01` includes them"));
}

/// Parses the time of events, to the microsecond. A date covers its day, and a number of milliseconds its millisecond.
pub fn event_time(text: &str) -> Result<TimeRange, String> {
    let period = times::time(text, Purpose::Read, SystemClock.now())?;
    if Period::from(period).is_future() && text.trim().trim_end_matches(char::is_alphabetic).parse::<i64>().is_ok() {
        return Err("this time is in the future; check its unit".to_owned());
    }
    Ok(period.times())
}

/// Formats a time in RFC 3339 and UTC.
pub fn time(timestamp: Timestamp) -> String {
    jiff::Timestamp::from_microsecond(timestamp.0).map_or_else(|_| timestamp.to_string(), |time| time.to_string())
}

/// Parses the timestamp of a snapshot that is to be stored. A date means its start, and a number is stored as it is.
pub fn timestamp(text: &str) -> Result<i64, String> {
    match text.trim().parse() {
        Ok(number) => times::check_is_no_date(text.trim()).map(|()| number),
        Err(_) => cluster_time(text).map(|period| period.first),
    }
}

/// Parses an inclusive lower bound on the timestamps of snapshots.
pub fn since(text: &str) -> Result<i64, String> {
    bound(text).map(|period| period.first)
}

/// Parses an inclusive upper bound on the timestamps of snapshots.
pub fn until(text: &str) -> Result<i64, String> {
    bound(text).map(|period| period.last)
}

/// An application can store any number as a timestamp, also one in another unit. With `ms`, a number is taken as it is.
fn bound(text: &str) -> Result<Period, String> {
    let (text, period) = (text.trim(), cluster_time(text)?);
    if text.parse::<i64>().is_ok() && text.len() != MILLIS_DIGITS {
        let millis = period.first;
        Err(format!("this does not look like Unix milliseconds; write @{millis}ms, or @{text}ms if timestamps are like that"))
    } else if period.is_future() && !text.ends_with("ms") {
        Err(format!("this time is in the future; omit the flag, or write {}ms if timestamps are that high", period.first))
    } else {
        Ok(period)
    }
}

/// Parses a time that decides what is deleted or restored. The caller checks [`Period::is_future`].
pub fn cluster_time(text: &str) -> Result<Period, String> {
    times::time(text, Purpose::Change, SystemClock.now()).map(Period::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: i64 = 1_769_860_800_123;
    const DAY_MILLIS: i64 = 86_400_000;

    #[test]
    fn time_is_formatted_in_utc() {
        assert_eq!(time(Timestamp(1_388_326_658_000_001)), "2013-12-29T14:17:38.000001Z");
    }

    #[test]
    fn date_covers_its_whole_day_in_utc() {
        assert_eq!((since("1970-01-02"), until("1970-01-02")), (Ok(DAY_MILLIS), Ok(2 * DAY_MILLIS - 1)));
        assert_eq!(["@-5ms", "1970-01-01T01:00:01+01:00", "1970-01-01 00:00:02Z"].map(until), [-5, 1_000, 2_000].map(Ok));
    }

    #[test]
    fn every_printed_form_names_the_same_time() {
        for text in ["1769860800123", "1769860800123456", "2026-01-31T12:00:00.123456Z", "2026-01-31 12:00:00.123"] {
            assert_eq!(cluster_time(text), Ok(Period { first: NOON, last: NOON }), "{text}");
        }
    }

    #[test]
    fn event_time_is_exact_or_an_age() {
        let micros = |text| event_time(text).map(|times| (times.since.0 - NOON * 1_000, times.until.0 - NOON * 1_000));
        for text in ["2026-01-31T12:00:00.123456Z", "1769860800123456", "1769860800123456us"] {
            assert_eq!(micros(text), Ok((456, 456)), "{text}");
        }
        assert_eq!(micros("1769860800123"), Ok((0, 999)));
        assert!(event_time("1h").expect("an age").since < event_time("30s").expect("an age").since);
        event_time("1769860800123s").expect_err("it is in the future");
    }

    #[test]
    fn bound_needs_a_unit_and_must_not_be_in_the_future() {
        for text in ["5", "1769860800", "1769860800123456", "9000-01-01", "9000-01-01T00:00:00Z", "99000000000000"] {
            assert!(since(text).is_err() && until(text).is_err() && timestamp(text).is_ok(), "{text}");
        }
        for text in ["20261210", "202612101200", "6m", "30s"] {
            assert!(since(text).is_err() && until(text).is_err() && timestamp(text).is_err(), "{text}");
        }
        let with_units = ["1000000000s", "1000000000000999us", "1769860800123456ms"];
        assert_eq!(with_units.map(until), [1_000_000_000_000, 1_000_000_000_000, NOON * 1_000 + 456].map(Ok));
        let now = time(SystemClock.now());
        for text in [&now, &now[..10], "now", "30d"] {
            until(text).expect(text);
        }
    }
}
