//! A consumer group in which one id of a hundred has an event that the handler rejects.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::{TryStreamExt, stream};
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::Timings;
use crate::clients::{IN_FLIGHT, event, write};
use crate::processes::{Cli, stop};

/// The small and the large input, with one event for each id.
pub const IDS: [u64; 2] = [3_000, 30_000];
const FEATURE: &str = "Consume 3,000 or 30,000 ids, 1% failing";
const HANDLER: &str = r#"batch=$(cat); case $batch in *'"Bad|'*) exit 1;; esac; printf '%s\n' "$batch""#;
/// A group that has stopped would never deliver the rest.
const SILENCE_MAX: Duration = Duration::from_secs(120);

/// Times `consumer run` from its start until the events of all other ids have arrived.
pub async fn measure(mut cli: Cli, ids: u64, timings: &mut Timings) -> Result<()> {
    let cluster = cli.start_cluster("failing").await?;
    let (cairn, failing) = (cli.connect().await?, ids / 100);
    let append = async |id: u64| {
        let kind = if id.is_multiple_of(100) { "Bad" } else { "Good" };
        let id = format!("{kind}|{id}");
        write(&cairn, &id, vec![vec![event(&id, 1)]]).await
    };
    stream::iter((0..ids).map(Ok)).try_for_each_concurrent(IN_FLIGHT, append).await?;
    // 100 is the default.
    cli.lines(&format!("consumer create failing --parked-max {}", failing.max(100))).await?;

    let consume = async {
        let mut member = cli.command("consumer run failing --keyed -- /bin/sh -c").arg(HANDLER).stderr(Stdio::null()).spawn()?;
        let (mut lines, mut arrived) = (BufReader::new(member.stdout.take().context("no output")?).lines(), BTreeSet::new());
        while (arrived.len() as u64) < ids - failing {
            let line = tokio::time::timeout(SILENCE_MAX, lines.next_line()).await.context("no more events arrive")??;
            arrived.insert(line.context("the member exited")?.split_once('\t').context("a line has no key")?.0.to_owned());
        }
        Ok(arrived.iter().filter(|id| id.starts_with("Good|")).count() as u64)
    };
    timings.time(FEATURE, "CLI", ids - failing, consume).await?;
    stop(cluster).await
}
