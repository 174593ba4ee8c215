//! The bearer token that every call carries. No message or `Debug` output shows it.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use cairn_api::input;
use tokio::time::Instant;
use tonic::metadata::AsciiMetadataValue;

use crate::error::Error;

/// A token file is read again when a call starts this long after the last read. A pipeline is one call.
const REREAD_AFTER: Duration = Duration::from_millis(100);
const TOKEN_BYTES_MAX: usize = 1024;

/// The token settings of a [`Builder`](crate::Builder).
#[derive(Default)]
pub(crate) struct TokenOptions {
    pub(crate) source: Option<TokenSource>,
    pub(crate) allows_plaintext: bool,
}

impl TokenOptions {
    pub(crate) fn open(self, uses_tls: bool) -> Result<Option<Token>, Error> {
        let token = self.source.map(Token::open).transpose()?;
        if token.is_some() && !uses_tls && !self.allows_plaintext {
            let message = "the token would be sent without TLS: configure TLS, or call `allow_plaintext_token`";
            return Err(Error::Invalid { message: message.to_owned() });
        }
        Ok(token)
    }
}

pub(crate) enum TokenSource {
    Text(String),
    File(PathBuf),
}

#[derive(derive_more::Debug)]
#[debug("Token")]
pub(crate) struct Token {
    /// `None` if the token is fixed.
    file: Option<PathBuf>,
    /// The header's value, and when the file was last read.
    current: Mutex<(AsciiMetadataValue, Instant)>,
}

impl Token {
    fn open(source: TokenSource) -> Result<Self, Error> {
        let (header, file) = match source {
            TokenSource::Text(text) => (header_of(text.as_bytes()).map_err(|why| format!("the token {why}")), None),
            TokenSource::File(path) => {
                // The program may change its working directory.
                let path = std::path::absolute(&path).unwrap_or(path);
                let header = read(&path).map_err(|why| format!("the token file {} {why}", input::shown(&path)));
                // A pipe can be read only once, and opening it again could block.
                (header, path.is_file().then_some(path))
            }
        };
        let header = header.map_err(|message| Error::Invalid { message })?;
        Ok(Self { file, current: Mutex::new((header, Instant::now())) })
    }

    /// The value of `authorization`. While the file is missing or invalid, as during its replacement, the last token stays in use.
    pub(crate) fn header(&self) -> AsciiMetadataValue {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let (header, read_at) = &mut *current;
        // The last read may be in the future, if it was on a runtime with a paused clock.
        if let Some(path) = &self.file
            && Instant::now().checked_duration_since(*read_at).is_none_or(|age| age >= REREAD_AFTER)
        {
            *read_at = Instant::now();
            match read(path) {
                Ok(read) => *header = read,
                Err(why) => tracing::debug!(path = %path.display(), why, "keeping the last token"),
            }
        }
        header.clone()
    }
}

/// An error continues a sentence about the file.
fn read(path: &Path) -> Result<AsciiMetadataValue, String> {
    header_of(&input::read_file(path, 4 * TOKEN_BYTES_MAX as u64).map_err(|error| format!("cannot be read: {error}"))?)
}

fn header_of(token: &[u8]) -> Result<AsciiMetadataValue, String> {
    let token = token.trim_ascii();
    if token.is_empty() {
        return Err("is empty".to_owned());
    }
    if token.starts_with(b"sha256:") {
        return Err("is the hash for auth.file: use the token that `cairn auth token` wrote to its file".to_owned());
    }
    if token.len() > TOKEN_BYTES_MAX || !token.iter().all(u8::is_ascii_graphic) {
        return Err(format!("must be one word of at most {TOKEN_BYTES_MAX} ASCII characters"));
    }
    let mut header = AsciiMetadataValue::try_from([b"Bearer ", token].concat()).expect("visible ASCII is a legal header value");
    header.set_sensitive(true);
    Ok(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_token_is_rejected_without_being_shown() {
        for (text, expected) in
            [(" \n", "is empty"), ("SECRET two", "one word"), ("SECRETä", "ASCII"), ("sha256:SECRET", "the hash")]
        {
            let error = Token::open(TokenSource::Text(text.to_owned())).expect_err(text).to_string();
            assert!(error.contains(expected) && !error.contains("SECRET"), "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn file_is_read_again_and_the_last_valid_token_stays() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("token");
        let missing = Token::open(TokenSource::File(path.clone())).expect_err("there is no file").to_string();
        assert!(missing.contains("cannot be read"), "{missing}");
        std::fs::write(&path, "\u{feff}first\r\n").expect("writes");
        let token = Token::open(TokenSource::File(path.clone())).expect("is valid");
        for (text, expected) in [("", "Bearer first"), ("second\n", "Bearer second")] {
            std::fs::write(&path, text).expect("writes");
            tokio::time::advance(REREAD_AFTER).await;
            assert_eq!(token.header(), expected);
        }
        assert!(!format!("{token:?} {:?}", token.header()).contains("second"));
    }
}
