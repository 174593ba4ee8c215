//! Splits the input of an import into records: JSON objects, each on one line or on several, alone or in arrays.
//!
//! Invariants
//! - At most one record is buffered, within its size limit, however long its line is.
//! - Input that ends inside a record or an array is an error.

use memchr::{memchr, memchr3};
use tokio::io::{AsyncBufRead, AsyncBufReadExt};

use super::format::LineError;
use super::input::InputError;

const BYTE_ORDER_MARK: &str = "\u{feff}";

/// Reads records of bounded length from UTF-8 input.
pub struct InputLines<R> {
    /// `None` after EOF, because a terminal would deliver more input.
    input: Option<R>,
    splitter: Splitter,
}

impl<R: AsyncBufRead + Unpin> InputLines<R> {
    /// Creates a reader for records of at most `bytes_max` bytes.
    pub fn new(input: R, bytes_max: u64) -> Self {
        Self { input: Some(input), splitter: Splitter { bytes_max, line: 1, ..Splitter::default() } }
    }

    /// Returns the next record's first line (1-based) and what `parse` makes of it, or `None` at EOF. Cancel-safe.
    ///
    /// # Errors
    /// [`InputError::Read`], [`InputError::TooLong`] or [`InputError::Line`].
    pub async fn next<T>(&mut self, parse: fn(&str) -> Result<T, LineError>) -> Result<Option<(u64, T)>, InputError> {
        while let Some(input) = &mut self.input {
            let line = self.splitter.line;
            let bytes = input.fill_buf().await.map_err(|source| InputError::Read { line, source })?;
            if bytes.is_empty() {
                self.input = None;
                return self.splitter.finish().map(|()| None);
            }
            if let Some((used, parsed)) = self.splitter.whole_line(bytes, parse) {
                input.consume(used);
                return Ok(Some((line, parsed)));
            }
            let (used, record) = self.splitter.scan(bytes)?;
            input.consume(used);
            if let Some(record) = record {
                return record.parse(parse).map(|parsed| Some((record.line, parsed)));
            }
        }
        Ok(None)
    }
}

/// Finds where records begin and end. Their content is left to the JSON parser.
#[derive(Default)]
struct Splitter {
    bytes_max: u64,
    /// The current line (1-based).
    line: u64,
    /// Bytes read of that line.
    column: u64,
    /// The line on which the enclosing array began.
    array: Option<u64>,
    /// Bytes read of a byte order mark. Concatenated files have several.
    mark: usize,
    record: Option<Record>,
}

impl Splitter {
    /// The fast path for JSON Lines: parses a line in place, without a scan. Returns its length.
    fn whole_line<T>(&mut self, bytes: &[u8], parse: fn(&str) -> Result<T, LineError>) -> Option<(usize, T)> {
        if self.column > 0 || self.record.is_some() || self.array.is_some() || !bytes.starts_with(b"{") {
            return None;
        }
        let end = memchr(b'\n', bytes)?;
        let text = bytes[..end].trim_ascii_end();
        if !text.ends_with(b"}") || text.len() as u64 > self.bytes_max {
            return None;
        }
        let parsed = parse(std::str::from_utf8(text).ok()?).ok()?;
        self.line += 1;
        Some((end + 1, parsed))
    }

    /// Reads some of `bytes`, which must not be empty. Returns how many, and the record if they complete one.
    fn scan(&mut self, bytes: &[u8]) -> Result<(usize, Option<Record>), InputError> {
        let Some(record) = &mut self.record else { return self.between_records(bytes[0]).map(|used| (used, None)) };
        let (used, has_ended) = record.scan(bytes);
        if (record.bytes.len() + used) as u64 > self.bytes_max {
            return Err(InputError::TooLong { line: record.line, bytes_max: self.bytes_max });
        }
        record.bytes.extend_from_slice(&bytes[..used]);
        self.advance(&bytes[..used]);
        Ok((used, self.record.take_if(|_| has_ended)))
    }

    /// Returns 1 if it consumed the byte, or 0 if a record begins with it.
    fn between_records(&mut self, byte: u8) -> Result<usize, InputError> {
        match (byte, self.array) {
            _ if byte == BYTE_ORDER_MARK.as_bytes()[self.mark] => self.mark = (self.mark + 1) % BYTE_ORDER_MARK.len(),
            _ if self.mark > 0 => return Err(self.no_record()),
            (b'{', _) => {
                self.record = Some(Record { line: self.line, column: self.column, last: b'[', ..Record::default() });
                return Ok(0);
            }
            (b'[', None) => self.array = Some(self.line),
            (b']', Some(_)) => self.array = None,
            (b',', Some(_)) => {}
            _ if byte.is_ascii_whitespace() => {}
            _ => return Err(self.no_record()),
        }
        self.advance(&[byte]);
        Ok(1)
    }

    fn no_record(&self) -> InputError {
        InputError::Line { line: self.line, source: LineError::NoRecord { column: self.column + 1 } }
    }

    fn advance(&mut self, bytes: &[u8]) {
        let mut start = 0;
        for end in memchr::memchr_iter(b'\n', bytes) {
            (self.line, self.column, start) = (self.line + 1, 0, end + 1);
        }
        self.column += (bytes.len() - start) as u64;
    }

    /// Checks that the input may end here.
    fn finish(&self) -> Result<(), InputError> {
        match (&self.record, self.array) {
            (Some(record), _) => Err(record.error(LineError::Incomplete)),
            (None, Some(line)) => Err(InputError::Line { line, source: LineError::OpenArray }),
            (None, None) if self.mark > 0 => Err(self.no_record()),
            (None, None) => Ok(()),
        }
    }
}

/// The text of one record, as far as it has been read.
#[derive(Default)]
struct Record {
    /// Its first line (1-based).
    line: u64,
    /// Bytes before it on that line.
    column: u64,
    bytes: Vec<u8>,
    /// Number of open braces.
    depth: u64,
    in_string: bool,
    is_escaped: bool,
    /// The last byte outside strings that is not white space.
    last: u8,
}

impl Record {
    /// Returns how many of `bytes` belong to the record, and whether it ends there. A record that was cut short ends where that
    /// becomes evident, so that it does not take in the rest of the file.
    fn scan(&mut self, bytes: &[u8]) -> (usize, bool) {
        let mut at = 0;
        while let Some(&byte) = bytes.get(at) {
            match (self.in_string, byte) {
                (true, b'\n') => return (at, true),
                (true, _) if self.is_escaped => self.is_escaped = false,
                (true, b'\\') => self.is_escaped = true,
                (true, b'"') => self.in_string = false,
                (true, _) => at += memchr3(b'"', b'\\', b'\n', &bytes[at..]).unwrap_or(bytes.len() - at) - 1,
                (false, b' ' | b'\t' | b'\r' | b'\n') => {}
                (false, b'{') if !matches!(self.last, b':' | b'[' | b',') => return (at, true),
                (false, b'}') if self.depth == 1 => return (at + 1, true),
                (false, _) => {
                    self.depth = self.depth + u64::from(byte == b'{') - u64::from(byte == b'}');
                    (self.in_string, self.last) = (byte == b'"', byte);
                }
            }
            at += 1;
        }
        (at, false)
    }

    fn parse<T>(&self, parse: fn(&str) -> Result<T, LineError>) -> Result<T, InputError> {
        let text = std::str::from_utf8(&self.bytes).map_err(|error| {
            let lines = memchr::memchr_iter(b'\n', &self.bytes[..error.valid_up_to()]).count() as u64;
            InputError::Line { line: self.line + lines, source: LineError::Encoding }
        })?;
        parse(text).map_err(|source| self.error(source))
    }

    /// Converts a position in the record to one in the file.
    fn error(&self, source: LineError) -> InputError {
        let source = match source {
            LineError::Json { message, line: 1, column } => LineError::Json { message, line: 1, column: self.column + column },
            LineError::Json { message, line, column } => LineError::Json { message, line: self.line + line - 1, column },
            // A whole array may be on one line.
            other if self.column > 0 => LineError::InRecord { column: self.column + 1, error: Box::new(other) },
            other => other,
        };
        InputError::Line { line: self.line, source }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tokio::io::{AsyncReadExt, BufReader};

    use super::*;

    fn value(text: &str) -> Result<Value, LineError> {
        Ok(serde_json::from_str(text)?)
    }

    async fn read_all(input: impl AsyncBufRead + Unpin) -> Result<Vec<(u64, Value)>, String> {
        let (mut lines, mut all) = (InputLines::new(input, 200), Vec::new());
        while let Some(record) = lines.next(value).await.map_err(|error| error.to_string())? {
            all.push(record);
        }
        Ok(all)
    }

    /// The result must not depend on where reads end.
    async fn read(text: impl AsRef<[u8]>) -> Result<Vec<(u64, Value)>, String> {
        let whole = read_all(text.as_ref()).await;
        for capacity in [1, 2, 7] {
            assert_eq!(read_all(BufReader::with_capacity(capacity, text.as_ref())).await, whole);
        }
        whole
    }

    #[tokio::test]
    async fn every_layout_gives_the_same_records() {
        let (a, b) = (json!({"a": "}\"{\\", "b": [{}, {"c": "é]"}]}), json!({}));
        let array = json!([a, b]);
        for (text, lines) in [
            (format!("{a}\n{b}"), [1, 2]),
            (format!("\u{feff}{a}\r\n\r\n\u{feff}{b}\r\n"), [1, 3]),
            (format!("{a}{b}\n"), [1, 1]),
            (format!("{a:#}\n{b:#}\n"), [1, 10]),
            (format!("{array}"), [1, 1]),
            (format!("{array:#}"), [2, 11]),
            (format!("[]\n[{a}]\n[{b},]"), [2, 3]),
        ] {
            assert_eq!(read(&text).await, Ok(vec![(lines[0], a.clone()), (lines[1], b.clone())]), "{text}");
        }
    }

    #[tokio::test]
    async fn array_that_is_cut_anywhere_is_an_error() {
        let text = format!("{:#}", json!([{"a": "b\"", "c": {"d": 1}}, {}]));
        for length in 1..text.len() {
            let error = read(&text[..length]).await.expect_err(&text[..length]);
            assert!(error.contains("truncated"), "{error}");
        }
    }

    #[tokio::test]
    async fn error_names_its_location_in_the_file() {
        let rest = "{}\n".repeat(100);
        for (text, start, end) in [
            (format!("{{}}\n{{\"a\":1\n{rest}"), "line 2: ", "truncated"),
            (format!("{{}}\n{{\"a\":\"b\n{rest}"), "line 2: ", "truncated"),
            (format!("{{}}\n{{\"a\":\n{rest}"), "line 2: ", "truncated"),
            ("{}\n{\n \"a\": x\n}".to_owned(), "line 2: ", "at line 3, column 7"),
            ("[{},{\"a\":x}]".to_owned(), "line 1: ", "at column 10"),
            ("{}\nid,number\n".to_owned(), "line 2: expected a JSON object at column 1", ""),
        ] {
            let error = read(&text).await.expect_err(&text);
            assert!(error.starts_with(start) && error.ends_with(end), "{error}");
        }
        assert_eq!(read(b"{\n\"Zo\xeb\":1}").await, Err("line 2: not UTF-8; save the file as UTF-8".to_owned()));
    }

    #[tokio::test]
    async fn limit_applies_to_a_record_and_not_to_its_line() {
        assert_eq!(read(json!(vec![json!({}); 1_000]).to_string()).await.map(|all| all.len()), Ok(1_000));
        let too_long = Err("line 1: the record is longer than 200 bytes".to_owned());
        assert_eq!(read(format!("{}\n", json!({"a": "x".repeat(200)}))).await, too_long);
        assert_eq!(read_all(BufReader::new(b"[{\"a\":\"".chain(tokio::io::repeat(b'x')))).await, too_long);
    }
}
