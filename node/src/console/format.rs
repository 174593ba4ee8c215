//! Numbers, sizes and times, as people read them.

use std::fmt::Display;

use cairn_api::v1::Failure;
use cairn_machine::Timestamp;

const UNKNOWN_TIME: &str = "Unknown";

/// With thousands separators.
pub(super) fn count(number: impl Display) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        text.extend((index > 0 && (digits.len() - index).is_multiple_of(3)).then_some(','));
        text.push(digit);
    }
    text
}

/// As in "1 event" or "1,000 events".
pub(super) fn counted(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", count(number), if number == 1 { "" } else { "s" })
}

pub(super) fn size(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    match bytes.checked_ilog(1024) {
        None | Some(0) => format!("{bytes} B"),
        Some(power) => format!("{:.1} {}", bytes as f64 / 1024_u64.pow(power) as f64, UNITS[power as usize - 1]),
    }
}

/// In its two largest units.
pub(super) fn duration(seconds: u64) -> String {
    match (seconds / 86_400, seconds / 3600 % 24, seconds / 60 % 60, seconds % 60) {
        (0, 0, 0, seconds) => format!("{seconds} s"),
        (0, 0, minutes, seconds) => format!("{minutes} min {seconds} s"),
        (0, hours, minutes, _) => format!("{hours} h {minutes} min"),
        (days, hours, ..) => format!("{} d {hours} h", count(days)),
    }
}

/// A signed difference between clocks. A few milliseconds are within the error of its measurement.
pub(super) fn offset(micros: i64) -> String {
    let (sign, micros) = (if micros < 0 { '−' } else { '+' }, micros.unsigned_abs());
    match micros {
        ..25_000 => "in sync".to_owned(),
        25_000..1_000_000 => format!("{sign}{} ms", micros / 1_000),
        _ => format!("{sign}{}", duration(micros / 1_000_000)),
    }
}

/// In UTC, to the millisecond.
pub(super) fn time(micros: i64) -> String {
    jiff::Timestamp::from_microsecond(micros)
        .map_or_else(|_| format!("{micros} µs"), |time| time.strftime("%Y-%m-%d %H:%M:%S%.3f").to_string())
}

/// The time of an event or a snapshot, which a migration may have lacked.
pub(super) fn stored_time(micros: i64) -> String {
    if Timestamp(micros).is_known() { time(micros) } else { UNKNOWN_TIME.to_owned() }
}

/// The date of a stored time, in UTC.
pub(super) fn date(micros: i64) -> String {
    if !Timestamp(micros).is_known() {
        return UNKNOWN_TIME.to_owned();
    }
    jiff::Timestamp::from_microsecond(micros).map_or_else(|_| time(micros), |time| time.strftime("%Y-%m-%d").to_string())
}

/// Turns an error message into a sentence.
pub(super) fn sentence(message: &str) -> String {
    let mut characters = message.trim_end_matches('.').chars();
    characters.next().map(|first| first.to_uppercase().chain(characters).chain(['.']).collect()).unwrap_or_default()
}

/// A failure as a sentence. One about a limit names a field of the API, which a visitor has never seen.
pub(super) fn failure(failure: &Failure) -> String {
    match &failure.over_limit {
        Some(over) => format!("The text is too long: it has {} bytes, and the limit is {}.", over.found, over.limit),
        None => sentence(&failure.message),
    }
}

/// Splits a message at its backticks, and tells which parts are code. Backticks in quoted text are a user's, and stay.
pub(super) fn parts(message: &str) -> Vec<(bool, &str)> {
    let (mut parts, mut start, mut closer, mut is_escaped) = (Vec::new(), 0, None, false);
    for (at, c) in message.char_indices() {
        match (closer, c) {
            (None, '`' | '"') => closer = Some((c, at)),
            (None, '“') => closer = Some(('”', at)),
            (Some(('`', opened)), '`') => {
                parts.extend([(false, &message[start..opened]), (true, &message[opened + 1..at])]);
                (start, closer) = (at + 1, None);
            }
            (Some((quote, _)), _) if c == quote && !is_escaped => closer = None,
            _ => {}
        }
        is_escaped = !is_escaped && c == '\\';
    }
    parts.push((false, &message[start..]));
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::list;

    #[test]
    fn values_are_readable_up_to_their_limits() {
        assert_eq!([count(0), count(999), count(1_000), count(12_345_678)], ["0", "999", "1,000", "12,345,678"]);
        assert_eq!([size(0), size(1023), size(1536), size(u64::MAX)], ["0 B", "1023 B", "1.5 KiB", "16.0 EiB"]);
        assert_eq!([duration(59), duration(61), duration(90_000)], ["59 s", "1 min 1 s", "1 d 1 h"]);
        assert_eq!([offset(-999), offset(42_500), offset(-3_000_000)], ["in sync", "+42 ms", "−3 s"]);
        assert_eq!(time(1_388_326_658_001_900), "2013-12-29 14:17:38.001");
        assert_eq!(time(i64::MAX), "9223372036854775807 µs");
        assert_eq!([list("shard", &[1]), list("shard", &[0, 1, 3])], ["shard 1", "shards 0, 1 and 3"]);
    }

    #[test]
    fn only_paired_backticks_outside_quotes_mark_code() {
        assert_eq!(parts("no `read` grant"), [(false, "no "), (true, "read"), (false, " grant")]);
        for text in [r#"no journal "\"`a`""#, "“`a`” is not a time", "one ` alone"] {
            assert_eq!(parts(text), [(false, text)]);
        }
    }
}
