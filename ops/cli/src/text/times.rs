//! Times in flags. A flag that selects or deletes data refuses a number whose unit is unclear, and a time in the future: either
//! would silently select everything.

use cairn_machine::TimeRange;
use cairn_node::internals::{Clock, SystemClock};
use clap::Args;
use jiff::Timestamp;
use jiff::civil::{Date, DateTime};
use jiff::tz::Offset;

use crate::exit::{Exit, ExitError};

const DAY_MILLIS: i64 = 86_400_000;
/// A time that another machine has just printed can be ahead of this machine's clock.
const SKEW_MILLIS_MAX: i64 = 10_000;
/// As seconds these numbers are the years 2001 to 5138, and as milliseconds they end in 1973.
const LIKELY_SECONDS: std::ops::Range<i64> = 1_000_000_000..100_000_000_000;
/// As microseconds this is 1973, and as milliseconds 5138.
const LIKELY_MICROS_MIN: i64 = 100_000_000_000_000;
/// How the console prints UTC.
const CONSOLE_FORMAT: &str = "%Y-%m-%d %H:%M:%S%.3f";

/// A time, or a day in UTC. Both bounds are inclusive, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Period {
    pub first: i64,
    pub last: i64,
}

impl Period {
    fn at(millis: i64) -> Self {
        Self { first: millis, last: millis }
    }

    /// Whether it has not begun by this machine's clock.
    pub fn is_future(self) -> bool {
        self.first > SystemClock.now().0 / 1_000 + SKEW_MILLIS_MAX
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

/// Parses the time of events, to the microsecond. A date covers its day, and a number of milliseconds its millisecond.
pub fn event_time(text: &str) -> Result<TimeRange, String> {
    let (text, at) = (text.trim(), |micros| TimeRange::at(cairn_machine::Timestamp(micros)));
    // A longer one is a Unix time with its unit.
    let age =
        humantime::parse_duration(text).ok().filter(|age| text != "0" && age.as_secs() < LIKELY_SECONDS.start.unsigned_abs());
    if let Some(age) = age {
        return Ok(at(SystemClock.now().0 - age.as_micros() as i64));
    }
    if let Ok(time) = text.parse::<Timestamp>() {
        return Ok(at(time.as_microsecond()));
    }
    let (period, number) = (cluster_time(text)?, text.trim_end_matches(char::is_alphabetic).parse::<i64>().ok());
    match number {
        Some(_) if period.is_future() => Err("this time is in the future; check its unit".to_owned()),
        Some(number) if period.first < LIKELY_SECONDS.end => {
            Err(format!("as a Unix time, {number} is before 1974; write an age with its unit, such as 15m"))
        }
        Some(micros) if micros >= LIKELY_MICROS_MIN => Ok(at(micros)),
        _ => Ok(at(period.first * 1_000).including(at(period.last * 1_000 + 999))),
    }
}

/// Formats a time in RFC 3339 and UTC.
pub fn time(timestamp: cairn_machine::Timestamp) -> String {
    Timestamp::from_microsecond(timestamp.0).map_or_else(|_| timestamp.to_string(), |time| time.to_string())
}

/// Parses a time that is to be stored. A date means its start.
pub fn timestamp(text: &str) -> Result<i64, String> {
    period(text).map(|period| period.first)
}

/// Parses an inclusive lower bound on the timestamps of snapshots.
pub fn since(text: &str) -> Result<i64, String> {
    bound(text).map(|period| period.first)
}

/// Parses an inclusive upper bound on the timestamps of snapshots.
pub fn until(text: &str) -> Result<i64, String> {
    bound(text).map(|period| period.last)
}

/// An application can store any number as a timestamp, so no unit can be inferred. With `ms`, a number is taken as it is.
fn bound(text: &str) -> Result<Period, String> {
    let (text, period) = (text.trim(), period(text)?);
    match text.parse::<i64>() {
        Ok(number) if LIKELY_SECONDS.contains(&number) => Err(ambiguous(number, "s")),
        Ok(number) if number >= LIKELY_MICROS_MIN => Err(ambiguous(number, "us")),
        _ if period.is_future() && !text.ends_with("ms") => {
            Err(format!("this time is in the future; omit the flag, or write {}ms if timestamps are that high", period.first))
        }
        _ => Ok(period),
    }
}

fn ambiguous(number: i64, unit: &str) -> String {
    format!("this does not look like Unix milliseconds; add the unit: {number}{unit} or {number}ms")
}

/// Parses a time on the cluster's clock, which Cairn prints in microseconds too. The caller checks [`Period::is_future`].
pub fn cluster_time(text: &str) -> Result<Period, String> {
    match text.trim().parse::<i64>() {
        Ok(number) if LIKELY_SECONDS.contains(&number) => Err(ambiguous(number, "s")),
        Ok(number) if number >= LIKELY_MICROS_MIN => Ok(Period::at(number / 1_000)),
        _ => period(text),
    }
}

fn period(text: &str) -> Result<Period, String> {
    let text = text.trim();
    let number = |unit: &str| text.strip_suffix(unit)?.parse::<i64>().ok();
    let in_utc = |time: DateTime| Offset::UTC.to_timestamp(time).ok().map(Timestamp::as_millisecond);
    // `Date::from_str` would also accept a time without an offset, and drop it.
    let date = Date::strptime("%Y-%m-%d", text).ok().filter(|date| date.to_string() == text);
    if let Some(first) = date.and_then(|date| in_utc(date.into())) {
        return Ok(Period { first, last: first + DAY_MILLIS - 1 });
    }
    let from_console =
        DateTime::strptime(CONSOLE_FORMAT, text).ok().filter(|time| time.strftime(CONSOLE_FORMAT).to_string() == text);
    let millis = number("")
        .or_else(|| number("ms"))
        .or_else(|| number("us").map(|micros| micros.div_euclid(1_000)))
        .or_else(|| number("s")?.checked_mul(1_000))
        .or_else(|| text.parse().ok().map(Timestamp::as_millisecond))
        .or_else(|| in_utc(from_console?));
    millis.map(Period::at).ok_or_else(|| {
        "expected Unix milliseconds, a date in UTC (2026-01-31) or a time with its offset (2026-01-31T12:00:00Z)".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_formatted_in_utc() {
        assert_eq!(time(cairn_machine::Timestamp(1_388_326_658_000_001)), "2013-12-29T14:17:38.000001Z");
    }

    const NOON: i64 = 1_769_860_800_123;

    #[test]
    fn date_covers_its_whole_day_in_utc() {
        assert_eq!((since("1970-01-02"), until("1970-01-02")), (Ok(DAY_MILLIS), Ok(2 * DAY_MILLIS - 1)));
        assert_eq!(["-5", "1970-01-01T01:00:01+01:00", "1970-01-01 00:00:02Z"].map(until), [-5, 1_000, 2_000].map(Ok));
        for text in ["01/02/2026", "01-02-03", "2026-02-30", "2026-01-31T12:00:00", "2026-01-31 12:00:00", "s", ""] {
            since(text).expect_err(text);
        }
    }

    #[test]
    fn every_printed_form_names_the_same_time() {
        for text in ["1769860800123", "1769860800123456", "2026-01-31T12:00:00.123456Z", "2026-01-31 12:00:00.123"] {
            assert_eq!(cluster_time(text), Ok(Period::at(NOON)), "{text}");
        }
        assert!(cluster_time("1769860800123456789").is_ok_and(Period::is_future), "nanoseconds");
        cluster_time("1769860800").expect_err("seconds");
    }

    #[test]
    fn event_time_is_exact_or_an_age() {
        let micros = |text| event_time(text).map(|times| (times.since.0 - NOON * 1_000, times.until.0 - NOON * 1_000));
        assert_eq!(
            ["2026-01-31T12:00:00.123456Z", "1769860800123456", "1769860800123456us"].map(micros),
            [Ok((456, 456)), Ok((456, 456)), Ok((456, 456))]
        );
        assert_eq!(micros("1769860800123"), Ok((0, 999)));
        assert_eq!(event_time("1970-01-02").map(|day| day.until.0 + 1 - day.since.0), Ok(DAY_MILLIS * 1_000));
        assert!(event_time("1h").expect("an age").since < event_time("30s").expect("an age").since);
        for text in ["15", "1769860800", "1769860800123456789", "2026-01-31T12:00:00", "yesterday"] {
            event_time(text).expect_err(text);
        }
    }

    #[test]
    fn bound_needs_a_unit_and_must_not_be_in_the_future() {
        for text in ["1769860800", "1769860800123456", "9000-01-01", "9000-01-01T00:00:00Z", "99000000000000"] {
            assert!(since(text).is_err() && until(text).is_err() && timestamp(text).is_ok(), "{text}");
        }
        let with_units = ["1000000000s", "1000000000000999us", "1769860800123456ms"];
        assert_eq!(with_units.map(until), [1_000_000_000_000, 1_000_000_000_000, NOON * 1_000 + 456].map(Ok));
        let now = Timestamp::from_microsecond(SystemClock.now().0).expect("a valid time");
        for text in [now.to_string(), now.strftime("%Y-%m-%d").to_string()] {
            until(&text).expect(&text);
        }
    }
}
