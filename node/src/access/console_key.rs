//! The console key: the credential for journals on a node without access control.
//!
//! No header can prove that a request is local, because a proxy or a tunnel may send any. Reading the data directory proves that
//! the visitor may see its data.
//!
//! Invariants
//! - The file is created only in a directory that has its identity, and is no sign that a directory has been used.
//! - The key is never logged, and is compared in constant time.

use std::io;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use cairn_storage::fs::{Fs, read_file, write_file_atomically};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

use crate::settings::Settings;

/// The file in the data directory that holds the key of the web console, as one line.
pub const CONSOLE_KEY_FILE: &str = "console-key";
const RANDOM_BYTES: usize = 24;
const CHARACTERS: usize = RANDOM_BYTES / 3 * 4;

pub(crate) struct ConsoleKey {
    secret: String,
    /// `None` without a data directory.
    pub(crate) path: Option<PathBuf>,
}

impl ConsoleKey {
    /// Reads or creates the key, if the console needs one. A failure only hides the journals, because a node must start on a
    /// full disk.
    pub(crate) async fn open(settings: &Settings, fs: &dyn Fs, dir: &Path) -> Option<Self> {
        let is_served = settings.console.enabled && !settings.listen.http.is_empty();
        if !is_served || settings.console.show_journals || settings.auth.file.is_some() {
            return None;
        }
        let path = dir.join(CONSOLE_KEY_FILE);
        let secret = match read(fs, &path).await {
            Some(secret) => Ok(secret),
            None => create(fs, &path).await,
        };
        let secret =
            secret.inspect_err(|error| tracing::warn!(%error, "cannot store the console key; the console hides journals"));
        Some(Self { secret: secret.ok()?, path: settings.data_dir.is_some().then_some(path) })
    }

    pub(crate) fn reveal(&self) -> &str {
        &self.secret
    }

    pub(crate) fn matches(&self, offered: &str) -> bool {
        // ring compares only tags in constant time.
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.secret.as_bytes());
        hmac::verify(&key, offered.trim().as_bytes(), hmac::sign(&key, self.secret.as_bytes()).as_ref()).is_ok()
    }
}

/// `None` if the file is missing or unusable, so that a truncated file never becomes a short key.
async fn read(fs: &dyn Fs, path: &Path) -> Option<String> {
    let bytes = read_file(fs, path, 2 * CHARACTERS).await.ok()?;
    let secret = std::str::from_utf8(&bytes).ok()?.trim();
    BASE64_URL_SAFE_NO_PAD.decode(secret).is_ok_and(|random| random.len() == RANDOM_BYTES).then(|| secret.to_owned())
}

/// Uses the system's randomness, as TLS does, because the node's seed need not be secret.
async fn create(fs: &dyn Fs, path: &Path) -> io::Result<String> {
    let mut random = [0; RANDOM_BYTES];
    SystemRandom::new().fill(&mut random).map_err(|_| io::Error::other("the system's random source failed"))?;
    let secret = BASE64_URL_SAFE_NO_PAD.encode(random);
    write_file_atomically(fs, path, format!("{secret}\n").into()).await?;
    Ok(secret)
}

#[cfg(test)]
mod tests {
    use cairn_storage::fs::OsFs;

    use super::*;

    #[tokio::test]
    async fn key_is_kept_unless_its_file_is_unusable() {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let (fs, dir) = (OsFs::inline(), &temporary.path().join("data"));
        let open = async || ConsoleKey::open(&Settings::default(), &fs, dir).await;
        assert!(open().await.is_none(), "the file cannot be written");
        fs.create_dir_all(dir).await.expect("is made");
        let first = open().await.expect("is created");
        assert!(open().await.expect("is read").matches(&format!(" {}\n", first.secret)));
        for content in ["", "\n", &first.secret[..CHARACTERS - 4], &"\0".repeat(CHARACTERS), &"a".repeat(1000)] {
            write_file_atomically(&fs, &dir.join(CONSOLE_KEY_FILE), content.to_owned().into()).await.expect("is written");
            let key = open().await.expect("is replaced");
            assert!(key.secret.len() == CHARACTERS && !key.matches(content) && !key.matches(&first.secret), "{content:?}");
        }
    }
}
