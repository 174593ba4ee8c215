//! Why a node waits for its peers.

use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// A new reason for waiting is logged at most this often, and an unchanged one this rarely.
const LOG_INTERVAL_MIN: Duration = Duration::from_secs(5);
const LOG_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Why a node waits for its peers, for its probes and its log.
pub(crate) struct WaitReason {
    pub current: watch::Sender<Option<String>>,
    logged: Mutex<Option<(Instant, String)>>,
}

impl WaitReason {
    pub(crate) fn new(reason: Option<&str>) -> Self {
        Self { current: watch::Sender::new(reason.map(str::to_owned)), logged: Mutex::default() }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<String>> {
        self.current.subscribe()
    }

    pub(crate) fn is_set(&self) -> bool {
        self.current.borrow().is_some()
    }

    pub(crate) fn set(&self, reason: String) {
        let mut logged = self.logged.lock().expect("lock is not poisoned");
        let interval = |text: &String| if *text == reason { LOG_INTERVAL_MAX } else { LOG_INTERVAL_MIN };
        if logged.as_ref().is_none_or(|(at, text)| at.elapsed() >= interval(text)) {
            tracing::warn!(reason, "waiting for the cluster");
            *logged = Some((Instant::now(), reason.clone()));
        }
        self.current.send_replace(Some(reason));
    }
}
