//! Reads the payloads of `cairn journal append` from standard input, which may be endless.

use std::io::{BufRead, Read};

use anyhow::{Context, ensure};
use cairn_client::NewEvent;
use cairn_machine::limits::{ATOMIC_WRITE_BYTES_MAX, ATOMIC_WRITE_EVENTS_MAX};
use encoding_rs::UTF_8;

use crate::exit::ExitError;

/// Maximum line length in bytes: the largest event in base64, with a margin.
const LINE_BYTES_MAX: usize = ATOMIC_WRITE_BYTES_MAX / 2 * 3;

/// How much one command reads. It holds all events in memory, to validate them before it stores any.
pub(super) struct Limit {
    events: usize,
    bytes: usize,
    of: &'static str,
    remedy: &'static str,
}

impl Limit {
    /// With `--atomic`.
    pub const ATOMIC: Self = Self {
        events: ATOMIC_WRITE_EVENTS_MAX,
        bytes: ATOMIC_WRITE_BYTES_MAX,
        of: "an atomic write",
        remedy: "split the input or omit --atomic",
    };
    /// With one write per event.
    pub const SEPARATE: Self = Self {
        events: 1_000_000,
        bytes: 256 * 1024 * 1024,
        of: "one append",
        remedy: "split the input or use `cairn journal import`",
    };
}

/// Makes an event of each line. Stops reading at the first line beyond the limit.
pub(super) fn read(
    mut input: impl BufRead,
    limit: &Limit,
    event_of: impl Fn(String) -> anyhow::Result<NewEvent>,
) -> anyhow::Result<Vec<NewEvent>> {
    let (mut events, mut bytes) = (Vec::new(), 0);
    loop {
        let (number, mut line) = (events.len() + 1, Vec::new());
        let length = (&mut input).take(LINE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut line).context("read standard input")?;
        if length == 0 {
            return Ok(events);
        }
        let refused = |reason: String| ExitError::input(format!("line {number} of standard input {reason}; nothing was stored"));
        ensure!(length <= LINE_BYTES_MAX, refused(format!("exceeds the limit of {ATOMIC_WRITE_BYTES_MAX} bytes for an event")));
        let (text, is_malformed) =
            if number == 1 { UTF_8.decode_with_bom_removal(&line) } else { UTF_8.decode_without_bom_handling(&line) };
        ensure!(!is_malformed, refused("is not UTF-8: encode binary payloads as base64 and pass --base64".to_owned()));
        let event = event_of(text.lines().next().unwrap_or_default().to_owned())?;
        let names = [&event.payload.manifest, &event.adapter_manifest].into_iter().chain(&event.tags);
        bytes += event.payload.bytes.len() + names.map(String::len).sum::<usize>();
        for (found, most, what) in [(number, limit.events, "events"), (bytes, limit.bytes, "bytes")] {
            ensure!(found <= most, refused(format!("exceeds the limit of {most} {what} for {}: {}", limit.of, limit.remedy)));
        }
        events.push(event);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufReader, repeat};

    use super::*;
    use crate::error::exit_of;
    use crate::exit::Exit;

    fn payloads(input: impl Read, limit: &Limit) -> anyhow::Result<Vec<bytes::Bytes>> {
        let events = read(BufReader::new(input), limit, |line| Ok(line.into()))?;
        Ok(events.into_iter().map(|event| event.payload.bytes).collect())
    }

    #[test]
    fn each_line_is_a_payload_up_to_the_limit() {
        let found = payloads("\u{feff}one\r\n\n two".as_bytes(), &Limit::ATOMIC).expect("they are valid");
        assert_eq!(found, ["one", "", " two"]);
        let found = payloads(repeat(b'\n').take(ATOMIC_WRITE_EVENTS_MAX as u64), &Limit::ATOMIC).expect("they fit");
        assert_eq!(found.len(), ATOMIC_WRITE_EVENTS_MAX);
    }

    #[test]
    fn endless_input_is_refused_at_the_limit() {
        let large = format!("{}\n", "x".repeat(ATOMIC_WRITE_BYTES_MAX / 2)).repeat(3);
        for (read, expected) in [
            (payloads(repeat(b'\n'), &Limit::ATOMIC), "line 10001 of standard input exceeds the limit of 10000 events"),
            (payloads(repeat(b'\n'), &Limit::SEPARATE), "cairn journal import"),
            (payloads(repeat(b'x'), &Limit::SEPARATE), "bytes for an event"),
            (payloads(large.as_bytes().chain(repeat(b'x')), &Limit::ATOMIC), "bytes for an atomic write"),
        ] {
            let error = read.map(drop).expect_err(expected);
            assert!(exit_of(&error) == Exit::Input && error.to_string().contains(expected), "{error}");
        }
    }
}
