//! Reloading of configuration files (certificates, access rules and secrets) by polling their contents.
//!
//! Comparing contents needs no change notifications or timestamps, so it also follows the symlinks that Kubernetes swaps. These
//! are real files even if the node keeps its data in memory. They are read and parsed on a thread of their own, so that a slow
//! key derivation does not delay Raft, and a busy state store does not delay a revocation.
//!
//! Invariants
//! - An invalid or unreadable file stops a node from starting. In a running node it leaves the last valid state in use, and
//!   shows in the node's status until it is valid.
//! - A change applies only once two consecutive polls agree, which skips a file that is being written.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs, io};

use cairn_api::input;
use cairn_storage::blocking::{BlockingExt, ThreadBlocking};
use futures::FutureExt;
use prometheus::IntGauge;
use tokio::sync::{OnceCell, watch};

use super::resources::Resources;
use crate::error::StartError;
use crate::settings::Problem;
use crate::telemetry::metrics::Metrics;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A reason may quote a name from the file.
const REASON_BYTES_MAX: usize = 400;

/// A settings key and the path that it names.
pub(crate) type Source = (&'static str, PathBuf);

/// The contents of a configuration file. It has no `Debug`, because they may be secret.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct File {
    pub key: &'static str,
    pub path: PathBuf,
    pub bytes: Vec<u8>,
}

impl File {
    /// The contents as text.
    pub(crate) fn text(&self) -> Result<&str, Problem> {
        input::text(&self.bytes).map_err(|error| self.invalid(error))
    }

    /// A problem with this file. `reason` is logged, so it must not quote a secret.
    pub(crate) fn invalid(&self, reason: impl fmt::Display) -> Problem {
        let reason = format!("{}: {}", input::shown(&self.path), input::brief(&reason.to_string(), REASON_BYTES_MAX));
        Problem { key: self.key.to_owned(), beside: None, reason }
    }
}

/// Reads and parses files once. This blocks.
pub(crate) fn load<T>(sources: &[Source], parse: impl FnOnce(&[File]) -> Result<T, Problem>) -> Result<T, Problem> {
    parse(&read_all(sources)?)
}

fn read_all(sources: &[Source]) -> Result<Vec<File>, Problem> {
    let read_one = |(key, path): &Source| {
        let file = File { key, path: path.clone(), bytes: Vec::new() };
        let bytes = read(path).map_err(|error| file.invalid(format_args!("cannot be read: {error}")))?;
        Ok(File { bytes, ..file })
    };
    sources.iter().map(read_one).collect()
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    // Opening a pipe could block, and it can be read only once.
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    input::read_file(path, input::FILE_BYTES_MAX)
}

/// Starts the tasks that watch files.
pub(crate) struct Reloader<'a> {
    metrics: &'a Metrics,
    resources: &'a Resources,
    /// Started on first use, so a node that watches no file has no such thread.
    thread: OnceCell<ThreadBlocking>,
}

impl<'a> Reloader<'a> {
    pub(crate) fn new(metrics: &'a Metrics, resources: &'a Resources) -> Self {
        Self { metrics, resources, thread: OnceCell::new() }
    }

    /// Parses the files together, now and whenever one changes, until the node stops. `name` labels their metric.
    pub(crate) async fn watch<T: Send + Sync + 'static>(
        &self,
        name: &'static str,
        sources: Vec<Source>,
        parse: impl Fn(&[File]) -> Result<T, Problem> + Send + Sync + 'static,
    ) -> Result<watch::Receiver<Arc<T>>, StartError> {
        let thread = self.thread.get_or_try_init(|| async { ThreadBlocking::start("cairn-reload", 1) }).await;
        let thread = thread.map_err(StartError::ReloadThread)?.clone();
        // An embedding program may change its working directory. Symlinks stay unresolved.
        let sources = sources.into_iter().map(|(key, path)| (key, std::path::absolute(&path).unwrap_or(path))).collect();
        let started = thread.run(move || Watched::open(sources, Box::new(parse))).await;
        let (watched, value) = started.map_err(|problem| StartError::Settings { problems: vec![problem] })?;
        let (sender, receiver) = watch::channel(Arc::new(value));
        self.resources.spawn(keep_current(name, watched, thread, sender, self.metrics.config_file_invalid(name)).boxed());
        Ok(receiver)
    }
}

async fn keep_current<T: Send + Sync + 'static>(
    name: &'static str,
    mut watched: Watched<T>,
    thread: ThreadBlocking,
    current: watch::Sender<Arc<T>>,
    invalid: IntGauge,
) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let change;
        (change, watched) = thread.run(move || (watched.poll(), watched)).await;
        match change {
            None => {}
            Some(Ok(value)) => {
                current.send_replace(Arc::new(value));
                invalid.set(0);
                tracing::info!(files = name, "reloaded configuration files");
            }
            Some(Err(problem)) => {
                invalid.set(1);
                tracing::error!(files = name, %problem, "invalid configuration file: the previous contents stay in use");
            }
        }
    }
}

type Parse<T> = Box<dyn Fn(&[File]) -> Result<T, Problem> + Send + Sync>;

/// Files that are parsed together.
struct Watched<T> {
    sources: Vec<Source>,
    parse: Parse<T>,
    /// What the last poll read.
    seen: Result<Vec<File>, Problem>,
    /// What was last applied or reported.
    handled: Result<Vec<File>, Problem>,
    /// Why that was refused, if it was.
    refusal: Option<Problem>,
}

impl<T> Watched<T> {
    fn open(sources: Vec<Source>, parse: Parse<T>) -> Result<(Self, T), Problem> {
        let files = read_all(&sources)?;
        let value = parse(&files)?;
        Ok((Self { sources, parse, seen: Ok(files.clone()), handled: Ok(files), refusal: None }, value))
    }

    /// Returns the result of a change, once. Refused files are parsed again, because a certificate becomes valid with time.
    fn poll(&mut self) -> Option<Result<T, Problem>> {
        let before = std::mem::replace(&mut self.seen, read_all(&self.sources));
        let is_changed = self.seen != self.handled;
        if self.seen != before || !(is_changed || self.refusal.is_some()) {
            return None;
        }
        self.handled = before;
        let parsed = self.handled.as_ref().map_err(Problem::clone).and_then(|files| (self.parse)(files));
        self.refusal = parsed.as_ref().err().cloned();
        (is_changed || parsed.is_ok()).then_some(parsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn number(files: &[File]) -> Result<u32, Problem> {
        files[0].text()?.parse().map_err(|_| files[0].invalid("is not a number"))
    }

    fn open(path: &Path) -> (Watched<u32>, u32) {
        Watched::open(vec![("key", path.to_owned())], Box::new(number)).expect("valid")
    }

    #[test]
    fn each_change_is_reported_once_after_it_has_settled() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("file");
        let write = |text: &str| fs::write(&path, text).expect("writes");
        write("1");
        let (mut watched, first) = open(&path);
        assert_eq!((first, watched.poll()), (1, None));
        write("2");
        assert_eq!(watched.poll(), None, "it may be half written");
        write("23");
        assert_eq!([watched.poll(), watched.poll(), watched.poll()], [None, Some(Ok(23)), None]);

        let mut reasons = || (0..4).filter_map(|_| watched.poll()).map(|change| change.map_err(|p| p.reason)).collect::<Vec<_>>();
        write("x");
        assert_eq!(reasons(), [Err(format!("{}: is not a number", path.display()))]);
        fs::remove_file(&path).expect("removes");
        assert!(matches!(&reasons()[..], [Err(reason)] if reason.contains("cannot be read")));
        write("23");
        assert_eq!(reasons(), [Ok(23)]);
    }

    #[test]
    fn refused_file_applies_once_it_has_become_valid() {
        use std::sync::atomic::{AtomicU32, Ordering};
        static NOW: AtomicU32 = AtomicU32::new(1);
        let due = |files: &[File]| match number(files)? {
            start if start > NOW.load(Ordering::Relaxed) => Err(files[0].invalid("is early")),
            start => Ok(start),
        };
        let file = tempfile::NamedTempFile::new().expect("a file");
        fs::write(file.path(), "1").expect("writes");
        let (mut watched, _) = Watched::open(vec![("key", file.path().to_owned())], Box::new(due)).expect("valid");
        fs::write(file.path(), "2").expect("writes");
        assert!(matches!([watched.poll(), watched.poll(), watched.poll()], [None, Some(Err(_)), None]));
        NOW.store(2, Ordering::Relaxed);
        assert_eq!([watched.poll(), watched.poll()], [Some(Ok(2)), None]);
    }

    #[cfg(unix)]
    #[test]
    fn follows_a_swapped_symlink_as_in_a_kubernetes_volume() {
        let dir = tempfile::tempdir().expect("a directory");
        let at = |name: &str| dir.path().join(name);
        let publish = |version: &str| {
            fs::create_dir(at(version)).expect("creates");
            fs::write(at(version).join("file"), version).expect("writes");
            std::os::unix::fs::symlink(version, at("..data_tmp")).expect("links");
            fs::rename(at("..data_tmp"), at("..data")).expect("swaps");
        };
        publish("1");
        std::os::unix::fs::symlink("..data/file", at("file")).expect("links");
        let (mut watched, _) = open(&at("file"));
        publish("2");
        assert_eq!([watched.poll(), watched.poll()], [None, Some(Ok(2))]);
    }

    #[test]
    fn only_regular_files_of_text_and_bounded_size_are_read() {
        let dir = tempfile::tempdir().expect("a directory");
        let load_from = |path: &Path| load(&[("key", path.to_owned())], number).map_err(|problem| problem.reason);
        let load_bytes = |bytes: &[u8]| {
            fs::write(dir.path().join("file"), bytes).expect("writes");
            load_from(&dir.path().join("file"))
        };
        assert_eq!(load_bytes("\u{feff}7".as_bytes()), Ok(7));
        assert!(load_bytes(b"7\xeb").expect_err("Windows-1252").contains("not UTF-8"));
        assert!(load_bytes(&vec![b'7'; 5 << 20]).expect_err("too large").contains("longer than"));
        assert!(load_from(dir.path()).expect_err("a directory").contains("not a regular file"));
    }
}
