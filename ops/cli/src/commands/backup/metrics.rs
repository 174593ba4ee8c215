//! The agent's HTTP port, which serves `/metrics`.

use std::convert::Infallible;
use std::time::Duration;

use cairn_backup::Status;
use cairn_machine::Timestamp;
use cairn_node::internals::{Clock, SystemClock};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::exit::ExitError;

/// Idle connections must not use up the file descriptors that the backup needs.
const CONNECTIONS_MAX: usize = 32;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) async fn listen(address: Option<&str>) -> anyhow::Result<Option<TcpListener>> {
    let Some(address) = address else { return Ok(None) };
    let listener = TcpListener::bind(address).await;
    Ok(Some(listener.map_err(|error| ExitError::input(format!("--listen-http {address}: {error}")))?))
}

pub(super) async fn serve(listener: Option<TcpListener>, status: watch::Receiver<Status>) -> Infallible {
    let Some(listener) = listener else { std::future::pending().await };
    let (started, mut connections) = (Instant::now(), JoinSet::new());
    loop {
        if connections.len() == CONNECTIONS_MAX {
            connections.join_next().await;
        }
        let Ok((connection, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let status = status.clone();
        let respond = service_fn(move |request: Request<_>| {
            let response = Response::builder().header(header::CONTENT_TYPE, "text/plain; version=0.0.4");
            std::future::ready(match request.uri().path() {
                "/metrics" => response.body(render(&status.borrow(), started.elapsed(), SystemClock.now())),
                _ => response.status(StatusCode::NOT_FOUND).body("see /metrics\n".to_owned()),
            })
        });
        let serving = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(connection), respond);
        connections.spawn(tokio::time::timeout(CONNECTION_TIMEOUT, serving));
    }
}

/// The wall clock counts only until this process has stored a restore point. Until then the age is at least `uptime`, so that an
/// alert also fires if the first backup never completes, or if the archive's last point is dated in the future.
fn age(status: &Status, uptime: Duration, now: Timestamp) -> Duration {
    let by_clock = status.last_point.and_then(|time| u64::try_from(now.0.saturating_sub(time.0)).ok());
    status.last_point_taken.map_or(uptime.max(Duration::from_micros(by_clock.unwrap_or(0))), |taken| taken.elapsed())
}

fn render(status: &Status, uptime: Duration, now: Timestamp) -> String {
    let age = age(status, uptime, now).as_secs_f64();
    let metrics = [
        ("restore_point_age_seconds", "gauge", "Time since the newest restore point was known to have every write.", age),
        ("restore_points_total", "counter", "Restore points stored.", status.points as f64),
        ("bases_total", "counter", "Bases stored.", status.bases as f64),
        ("bytes_total", "counter", "Bytes stored.", status.bytes as f64),
        ("gaps_total", "counter", "New bases needed because the cluster had dropped entries.", status.gaps as f64),
        ("losses_total", "counter", "Objects of the newest restore point found missing.", status.losses as f64),
        ("failures_total", "counter", "Failed requests that were retried.", status.failures as f64),
    ];
    let lines = metrics.map(|(name, kind, help, value)| {
        let name = format!("cairn_backup_agent_{name}");
        format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n")
    });
    lines.concat()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn age_before_the_first_stored_point_is_at_least_the_uptime() {
        let mut status = Status::default();
        for (last_point, age) in [(None, "2"), (Some(6_500_000), "2.5"), (Some(i64::MAX), "2")] {
            status.last_point = last_point.map(Timestamp);
            let served = render(&status, Duration::from_secs(2), Timestamp(9_000_000));
            assert!(served.contains(&format!("\ncairn_backup_agent_restore_point_age_seconds {age}\n")), "{served}");
        }
    }

    #[test]
    fn age_of_a_stored_point_ignores_the_wall_clock() {
        let mut status = Status::default();
        (status.last_point, status.last_point_taken) = (Some(Timestamp(1 << 50)), Some(Instant::now() - Duration::from_secs(7)));
        for now in [0, i64::MAX] {
            assert!((7..3_600).contains(&age(&status, Duration::from_secs(3_600), Timestamp(now)).as_secs()));
        }
    }

    #[test]
    fn backup_page_lists_exactly_the_served_metrics() {
        let names = |text: &str| -> BTreeSet<String> {
            let words = text.split(|c: char| !c.is_ascii_lowercase() && c != '_');
            words.filter(|word| word.starts_with("cairn_backup_agent_")).map(str::to_owned).collect()
        };
        let served = render(&Status::default(), Duration::ZERO, Timestamp(0));
        assert_eq!(names(include_str!("../../../testdata/backup.md")), names(&served));
    }
}
