//! Line reader for event and snapshot imports.

use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

use super::InputError;

/// Reads lines of bounded length. Skips blank lines. The final newline is optional.
pub struct InputLines<R> {
    /// `None` after EOF, because a terminal would deliver more input.
    input: Option<R>,
    bytes_max: u64,
    /// Number of complete lines read.
    count: u64,
    /// The partial next line.
    bytes: Vec<u8>,
}

impl<R: AsyncBufRead + Unpin> InputLines<R> {
    /// Creates a reader for lines of at most `bytes_max` bytes, including the newline.
    pub fn new(input: R, bytes_max: u64) -> Self {
        Self { input: Some(input), bytes_max, count: 0, bytes: Vec::new() }
    }

    /// Returns the next line's number (1-based) and its content without the newline, or `None` at EOF. Cancel-safe.
    ///
    /// # Errors
    /// [`InputError::Read`] or [`InputError::TooLong`].
    pub async fn next(&mut self) -> Result<Option<(u64, Vec<u8>)>, InputError> {
        while let Some(input) = &mut self.input {
            let (line, bytes_max) = (self.count + 1, self.bytes_max);
            let mut bounded = input.take((bytes_max + 1).saturating_sub(self.bytes.len() as u64));
            bounded.read_until(b'\n', &mut self.bytes).await.map_err(|source| InputError::Read { line, source })?;
            if self.bytes.len() as u64 > bytes_max {
                return Err(InputError::TooLong { line, bytes_max });
            }
            if self.bytes.is_empty() {
                self.input = None;
            }
            self.count = line;
            self.bytes.truncate(self.bytes.trim_ascii_end().len());
            if !self.bytes.is_empty() {
                return Ok(Some((line, std::mem::take(&mut self.bytes))));
            }
        }
        Ok(None)
    }
}
