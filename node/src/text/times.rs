//! The parser of every time and age that people type, for the web console and the command line.
//!
//! Invariant: a text with two plausible readings is refused, and the error shows how to write each.

use std::time::Duration;

use jiff::civil::{Date, DateTime};
use jiff::tz::Offset;
use jiff::{Span, SpanRelativeTo, Timestamp};

const SECOND_NANOS: i128 = 1_000_000_000;
const DAY_MICROS: i128 = 86_400_000_000;
/// A number with a unit is a Unix time from here on, which is 2001. No age is 31 years long in seconds.
const UNIX_NANOS_MIN: i128 = 1_000_000_000 * SECOND_NANOS;
/// The units of a Unix time, with their nanoseconds and the digits of a present time.
const UNITS: [(&str, i128, usize); 4] = [("ns", 1, 19), ("us", 1_000, 16), ("ms", 1_000_000, 13), ("s", SECOND_NANOS, 10)];
/// How the console prints UTC.
const CONSOLE_FORMAT: &str = "%Y-%m-%d %H:%M:%S%.3f";
/// Times with a month's name: of mail and HTTP, `date`, `git log`, and web servers' logs.
const NAMED_FORMATS: [&str; 4] =
    ["%a, %d %b %Y %H:%M:%S %z", "%a %b %e %H:%M:%S %z %Y", "%a %b %e %H:%M:%S %Y %z", "%d/%b/%Y:%H:%M:%S %z"];

/// What a time is typed for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A field that is labelled as UTC, so a time needs no offset.
    Page,
    /// A flag that selects what is read.
    Read,
    /// A flag that can decide what is deleted or restored. `6m` and `30s` are too doubtful for it.
    Change,
}

/// A time, or all that a day or a millisecond covers. Both bounds are inclusive, in microseconds since the Unix epoch. They are wide,
/// because the timestamp of a snapshot can be any 64-bit number of milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Period {
    /// Its start.
    pub first: i128,
    /// Its end.
    pub last: i128,
}

impl Period {
    fn at(micros: impl Into<i128>) -> Self {
        let micros = micros.into();
        Self { first: micros, last: micros }
    }

    fn unix(number: i128, unit_nanos: i128) -> Self {
        let first = (number * unit_nanos).div_euclid(1_000);
        Self { first, last: first + if unit_nanos == 1_000_000 { 999 } else { 0 } }
    }

    /// As times of events.
    #[must_use]
    pub fn times(self) -> cairn_machine::TimeRange {
        // The extremes stand for "no bound".
        let time = |micros: i128| cairn_machine::Timestamp(micros.clamp((i64::MIN + 1).into(), (i64::MAX - 1).into()) as i64);
        cairn_machine::TimeRange { since: time(self.first), until: time(self.last) }
    }
}

/// Parses a time, a day in UTC, a Unix time, or an age before `now`.
///
/// # Errors
/// Why the text is not a time or is ambiguous, with the remedy.
pub fn time(text: &str, purpose: Purpose, now: cairn_machine::Timestamp) -> Result<Period, String> {
    let text = text.trim();
    let before_now = |text: &str| {
        let age = if purpose == Purpose::Change { age(text) } else { duration(text) }?;
        Ok(Period::at(i128::from(now.0) - age.as_micros().cast_signed()))
    };
    if text.eq_ignore_ascii_case("now") {
        Ok(Period::at(now.0))
    } else if let Some(age) = text.strip_suffix(" ago").or_else(|| text.strip_prefix("now-")) {
        before_now(age)
    } else if let Some(unix) = text.strip_prefix('@') {
        let period = with_unit(unix).map(|(number, unit)| Period::unix(number, unit)).or_else(|| seconds(unix));
        period.ok_or_else(|| "expected a Unix time after `@`, such as @1769860800 or @1769860800000ms".to_owned())
    } else if text.parse::<i64>().is_ok() {
        bare_number(text)
    } else if let Some((number, unit)) = with_unit(text).filter(|(number, unit)| number * unit >= UNIX_NANOS_MIN) {
        Ok(Period::unix(number, unit))
    } else if purpose == Purpose::Change && with_unit(text).is_some() {
        Err(format!("this can be an age or a Unix time; write '{} ago' or @{text}", text.trim_start_matches('-')))
    } else if let Some(period) = seconds(text).filter(|_| text.find('.') == Some(10)) {
        Ok(period)
    } else if duration(&text.trim_start_matches('-').to_lowercase()).is_ok() {
        before_now(text.trim_start_matches('-'))
    } else {
        calendar(text, purpose)
    }
}

/// A whole number with a unit of [`UNITS`], and that unit's nanoseconds.
fn with_unit(text: &str) -> Option<(i128, i128)> {
    UNITS.iter().find_map(|(unit, nanos, _)| Some((text.strip_suffix(unit)?.parse::<i64>().ok()?.into(), *nanos)))
}

/// Unix seconds, with or without a fraction.
fn seconds(text: &str) -> Option<Period> {
    Timestamp::strptime("%s%.f", text).ok().map(|time| Period::at(time.as_microsecond()))
}

/// Only the digits of a present Unix time tell its unit.
fn bare_number(text: &str) -> Result<Period, String> {
    check_is_no_date(text)?;
    let unit = UNITS.iter().find(|(.., digits)| *digits == text.len() && !text.starts_with(['0', '-', '+']));
    match unit.zip(text.parse().ok()) {
        Some(((_, nanos, _), number)) => Ok(Period::unix(number, *nanos)),
        None => Err(format!("{text} has no clear unit; write a date (2026-01-31), an age (15min) or a Unix time (@{text}ms)")),
    }
}

/// Refuses a number such as 20260131 or 202601311200.
///
/// # Errors
/// If the digits can be a date.
pub fn check_is_no_date(digits: &str) -> Result<(), String> {
    let date = digits.get(..8).filter(|_| matches!(digits.len(), 8 | 10 | 12 | 14)).and_then(|date| date.parse::<Date>().ok());
    match date.filter(|date| (1970..2100).contains(&date.year())) {
        Some(date) => Err(format!("{digits} can be a date or a Unix time; write {date}, or @{digits}ms")),
        None => Ok(()),
    }
}

fn calendar(text: &str, purpose: Purpose) -> Result<Period, String> {
    let in_utc = |time: DateTime| Offset::UTC.to_timestamp(time).ok().map(|time| i128::from(time.as_microsecond()));
    let named = text.replace("UTC", "+0000").replace("GMT", "+0000");
    let named = NAMED_FORMATS.iter().filter_map(|format| Timestamp::strptime(format, &named).ok());
    // A year with two digits would be in antiquity.
    let named = named.into_iter().find(|time| time.as_second() >= 0);
    let without_zone = text.strip_suffix("UTC").or_else(|| text.strip_suffix("GMT"));
    let iso = without_zone.unwrap_or(text).trim_end().replace(" +", "+").replace(" -", "-").replace(" Z", "Z");
    let iso = if iso.find('/') == Some(4) { iso.replacen('/', "-", 2) } else { iso };
    if let Some(time) = iso.parse().ok().or(named) {
        return Ok(Period::at(Timestamp::as_microsecond(time)));
    }
    // This parser would drop the name of a time zone.
    let civil = iso.parse::<DateTime>().ok().filter(|_| !iso.contains('['));
    let Some((civil, first)) = civil.and_then(|civil| Some((civil, in_utc(civil)?))) else {
        return Err("expected a date (2026-01-31), a time (2026-01-31T12:00:00Z) or an age (15min)".to_owned());
    };
    if !iso.contains([' ', 'T', 't']) {
        Ok(Period { first, last: first + DAY_MICROS - 1 })
    } else if purpose == Purpose::Page || without_zone.is_some() || civil.strftime(CONSOLE_FORMAT).to_string() == text {
        Ok(Period::at(first))
    } else {
        Err(format!("this can be local time or UTC; write {civil}Z for UTC, or add the offset, as in {civil}+01:00"))
    }
}

/// Parses a duration with its units, such as `90s`, `1h 30m` or `PT15M`.
///
/// # Errors
/// If it has no unit, or an ambiguous one.
pub fn duration(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    let duration = if is_iso(text) {
        let span = text.parse::<Span>().and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()));
        span.ok().and_then(|duration| duration.try_into().ok())
    } else {
        check_unit(text, "M")?;
        humantime::parse_duration(&text.to_lowercase()).ok()
    };
    duration.ok_or_else(|| "expected a number with its unit, such as 30s, 15min, 12h or 90d".to_owned())
}

/// Parses an age beyond which data is deleted. Other tools read `6m` as months, and six minutes would delete nearly everything.
///
/// # Errors
/// As for [`duration`], and for the unit `m`.
pub fn age(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    if !text.contains(char::is_alphabetic) {
        return Err("expected an age with its unit, such as 90d or 12h".to_owned());
    }
    if !is_iso(text) {
        check_unit(text, "m")?;
    }
    duration(text)
}

fn is_iso(duration: &str) -> bool {
    duration.starts_with(['P', 'p'])
}

fn check_unit(text: &str, unit: &str) -> Result<(), String> {
    match text.split(|c: char| !c.is_alphabetic()).any(|found| found == unit) {
        true => Err(format!("`{unit}` is ambiguous: it can mean minutes or months; write 90min or 6months")),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-01-31T12:00:00Z.
    const NOON: i64 = 1_769_860_800_000_000;
    const NOW: cairn_machine::Timestamp = cairn_machine::Timestamp(NOON + 5_400_000_000);
    const PURPOSES: [Purpose; 3] = [Purpose::Page, Purpose::Read, Purpose::Change];

    #[test]
    fn what_people_and_tools_write_names_the_same_time() {
        let texts =
            "2026-01-31T12:00:00Z | 2026-01-31t12:00z | 2026-01-31 13:00+01:00 | 2026-01-31 12:00:00+00 | 20260131T120000Z
            | 2026-01-31 07:00:00 -0500 | 2026-01-31 12:00 UTC | 2026-01-31 12:00:00 +0000 UTC | 2026/01/31 12:00:00Z
            | 2026-01-31T12:00:00,000+00:00 | 2026-01-31T13:00+01:00[Europe/Paris] | 2026-01-31 12:00:00.000
            | Sat, 31 Jan 2026 12:00:00 GMT | Sat Jan 31 12:00:00 UTC 2026 | Sat Jan 31 13:00:00 2026 +0100
            | 31/Jan/2026:12:00:00 +0000 | 1769860800 | 1769860800.0 | 1769860800s | @1769860800 | 1769860800000
            | 1769860800000000 | 1769860800000000us | 1769860800000000000 | 90min | 1h 30min | 1.5H | -90min | now-90min
            | 90 minutes ago | 5400s ago | PT90M";
        for text in texts.split('|') {
            for purpose in PURPOSES {
                assert_eq!(time(text, purpose, NOW).map(|period| period.first), Ok(NOON.into()), "{text}");
            }
        }
    }

    #[test]
    fn day_and_millisecond_are_covered_whole() {
        let of = |text| time(text, Purpose::Change, NOW).map(|period| (period.first, period.last));
        assert_eq!(["1970-01-02", "1970/01/02 UTC"].map(of), [(); 2].map(|()| Ok((DAY_MICROS, 2 * DAY_MICROS - 1))));
        assert_eq!(["@5ms", "@-5ms", "@1.25"].map(of), [(5_000, 5_999), (-5_000, -4_001), (1_250_000, 1_250_000)].map(Ok));
        assert_eq!(of("@9223372036854775807ms").map(|(first, _)| first / 1_000), Ok(i64::MAX.into()));
    }

    #[test]
    fn text_with_two_readings_is_refused() {
        let texts = "20261210 | 2026121012 | 202612101200 | 20261210120000 | 2026 | 261210 | 10122026 | 15 | 0 | -5 | 01/02/2026
            | 01-02-03 | 1.2.2026 | 2026-02-30 | 2026-01 | 12:00 | 6M | yesterday | 2026-01-31 12:00 CST | 1.5 | @ | s |
            | Sat, 31 Jan 2026 12:00:00 IST | 2026-01-31T12:00[Europe/Paris] | Sat, 31 Jan 26 12:00:00 GMT | P6M";
        for text in texts.split('|') {
            for purpose in PURPOSES {
                time(text, purpose, NOW).expect_err(text);
            }
        }
        assert!(time("20261210", Purpose::Change, NOW).is_err_and(|error| error.contains("2026-12-10")));
    }

    #[test]
    fn purpose_decides_only_what_is_refused() {
        for (text, accepted) in [("2026-01-31 12:00", 1), ("90m", 2), ("90m ago", 2), ("5400s", 2), ("-5400s", 2)] {
            for (index, purpose) in PURPOSES.into_iter().enumerate() {
                assert_eq!(time(text, purpose, NOW).ok(), (index < accepted).then(|| Period::at(NOON)), "{text} {purpose:?}");
            }
        }
    }
}
