//! What names have led to, for when the resolver is slow or away.
//!
//! A connection is given up after a second or two, and a resolver whose first server is silent answers after five: no try would ever come
//! to its end, though no address has changed. So a look-up outlives the try that began it, and the next try has its answer.
//!
//! Invariant: every try asks anew, and takes an earlier answer only where no new one comes soon. One that is out of date leads to a node
//! that says who it is, and is left again.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// How long a new answer is waited for where there is an earlier one.
const NEW_ANSWER_MAX: Duration = Duration::from_millis(250);

/// The last answer for each name; clones share them.
#[derive(Clone, Default)]
pub(crate) struct Names(Arc<Mutex<BTreeMap<String, Vec<SocketAddr>>>>);

impl Names {
    /// The addresses of `host:port`, which `look_up` asks for.
    pub(crate) async fn resolve(
        &self,
        name: String,
        look_up: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = name.parse() {
            return Ok(vec![address]);
        }
        let earlier = self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&name).cloned();
        let names = self.clone();
        let asked = tokio::spawn(async move {
            let addresses = look_up.await?;
            names.0.lock().unwrap_or_else(PoisonError::into_inner).insert(name, addresses.clone());
            Ok(addresses)
        });
        let answer = async { asked.await? };
        let Some(earlier) = earlier else { return answer.await };
        Ok(tokio::time::timeout(NEW_ANSWER_MAX, answer).await.ok().and_then(Result::ok).unwrap_or(earlier))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    /// The port that a try of a second finds, where the resolver answers with this one after so many seconds, or fails.
    async fn found(names: &Names, seconds: u64, port: Option<u16>) -> Option<u16> {
        let look_up = async move {
            sleep(Duration::from_secs(seconds)).await;
            Ok(vec![SocketAddr::from(([127, 0, 0, 1], port.ok_or(io::ErrorKind::NotFound)?))])
        };
        Some(timeout(Duration::from_secs(1), names.resolve("node-1:1".to_owned(), look_up)).await.ok()?.ok()?[0].port())
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_comes_too_late_serves_later_tries_until_a_new_one_comes_in_time() {
        let names = Names::default();
        assert_eq!([found(&names, 0, None).await, found(&names, 5, Some(1)).await], [None; 2]);
        sleep(Duration::from_secs(5)).await;
        assert_eq!([found(&names, 5, Some(2)).await, found(&names, 0, None).await], [Some(1); 2]);
        assert_eq!(found(&names, 0, Some(3)).await, Some(3));
    }
}
