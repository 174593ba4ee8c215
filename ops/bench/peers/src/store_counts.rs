//! The work of Cairn's state stores, read from the nodes' metrics.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Totals over all nodes and shards. All are 0 for a release without these metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StoreCounts {
    /// Events in flushed memtables.
    pub events: f64,
    /// The size of those memtables.
    pub memtable_bytes: f64,
    /// Rows that the flushes wrote.
    pub rows: f64,
    /// The size of those rows.
    pub bytes: f64,
    /// Bytes that compactions read.
    pub compacted_bytes: f64,
}

impl StoreCounts {
    /// Scrapes the nodes with these HTTP addresses.
    pub(crate) async fn read(addresses: &[String]) -> Result<Self> {
        let mut text = String::new();
        for address in addresses {
            let mut stream = TcpStream::connect(address).await.context("connect to the metrics port")?;
            stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").await?;
            stream.read_to_string(&mut text).await?;
        }
        Ok(Self::parse(&text))
    }

    fn parse(text: &str) -> Self {
        let total = |name: &str| {
            let name = format!("cairn_store_{name}_total");
            text.lines().filter_map(|line| line.strip_prefix(&name)?.rsplit(' ').next()?.parse::<f64>().ok()).sum()
        };
        Self {
            events: total("flushed_events"),
            memtable_bytes: total("flushed_memtable_bytes"),
            rows: total("flushed_rows"),
            bytes: total("flushed_bytes"),
            compacted_bytes: total("compacted_bytes"),
        }
    }

    /// The work since `before`, if anything was flushed.
    pub(crate) fn since(self, before: Self) -> Option<Self> {
        (self.events > before.events).then_some(Self {
            events: self.events - before.events,
            memtable_bytes: self.memtable_bytes - before.memtable_bytes,
            rows: self.rows - before.rows,
            bytes: self.bytes - before.bytes,
            compacted_bytes: self.compacted_bytes - before.compacted_bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_of_all_shards_are_summed() {
        let text = "# HELP cairn_store_flushed_events_total 9\ncairn_store_flushed_events_total{shard=\"0\"} 2\n\
                    cairn_store_flushed_events_total{shard=\"1\"} 3\ncairn_store_compacted_bytes_total 70\n";
        let counts = StoreCounts::parse(text);
        assert_eq!(counts, StoreCounts { events: 5.0, compacted_bytes: 70.0, ..StoreCounts::default() });
        assert_eq!([counts.since(StoreCounts::default()), counts.since(counts)], [Some(counts), None]);
    }
}
