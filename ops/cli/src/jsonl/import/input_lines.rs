//! The lines of what is imported, be it events or snapshots.

use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

use super::InputError;

/// Reads lines of a bounded length. The last one needs no end, and a blank one is left out.
pub struct InputLines<R> {
    /// None behind its end: a terminal would go on.
    input: Option<R>,
    bytes_max: u64,
    /// How many were read whole.
    count: u64,
    /// What is read of the next one.
    bytes: Vec<u8>,
}

impl<R: AsyncBufRead + Unpin> InputLines<R> {
    /// Reads from here lines of so many bytes at most, with their ends.
    pub fn new(input: R, bytes_max: u64) -> Self {
        Self { input: Some(input), bytes_max, count: 0, bytes: Vec::new() }
    }

    /// The next line without its end, and its number from 1; none at the end. Safe to drop and to call again: nothing that was read is lost.
    ///
    /// # Errors
    /// [`InputError::Read`], [`InputError::TooLong`].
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
