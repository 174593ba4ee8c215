//! A subscriber holds the first event of an atomic write when its link breaks, and the second is skipped before it reconnects. It
//! must still get every other event.

use std::io;
use std::time::Duration;

use cairn_client::v1::repair_request::Change;
use cairn_client::{Bytes, Cairn, Connector, Error, Io, NewEvent, SequenceNumber, Write, WriterId, v1};
use futures::{StreamExt, TryStreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::watch;
use tokio::time::timeout;

use super::settled;
use crate::cluster::Cluster;
use crate::injected_bugs::{Bug, RewindEditor};
use crate::network;
use crate::simulator::ClientResult;

/// The first event fills a message of any stream, and the link breaks inside the second.
const EVENT_BYTES: [usize; 4] = [520 * 1024, 32 * 1024, 1, 1];
const BREAKS_AFTER_BYTES: usize = EVENT_BYTES[0] + EVENT_BYTES[1] / 2;
/// Under faults the subscriber may get nowhere, which proves nothing.
const WAIT_MAX: Duration = Duration::from_secs(5);
const PIECE_BYTES_MAX: usize = 64 * 1024;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Link {
    Working,
    Broken,
    Restored,
}

/// Odd rounds follow the journal, and even ones subscribe to all events.
pub(super) async fn run(cluster: &Cluster, cairn: &Cairn, round: u32, bug: Option<Bug>) -> ClientResult {
    let id = cairn.journal(format!("held|{round}|"))?.persistence_id().clone();
    let event = |(number, bytes)| NewEvent::from(Bytes::from(vec![0; bytes])).numbered(SequenceNumber(number));
    let atomic_writes = vec![(1..).zip(EVENT_BYTES).map(event).collect()];
    let write = Write { persistence_id: id.clone(), writer: WriterId::default(), epoch: None, after: None, atomic_writes };
    settled(async || cairn.write(&write).await).await?.all_stored().map_err(Error::from)?;

    let link = watch::Sender::new(Link::Working);
    let subscriber = cluster.client_builder().connector(connector(link.clone(), RewindEditor::new(bug, &id))).build()?;
    let events = match round % 2 {
        1 => subscriber.journal_of(id.clone()).follow(1).boxed_local(),
        _ => subscriber.subscribe().prefix(id.as_str()).start().map_ok(|event| event.stored).boxed_local(),
    };
    let read = async {
        let (mut events, mut numbers) = (events, Vec::new());
        while numbers.last() != Some(&4) {
            numbers.push(events.next().await?.ok()?.event.sequence_number.0);
        }
        Some(numbers)
    };
    let skip = async {
        drop(timeout(WAIT_MAX, link.subscribe().wait_for(|link| *link == Link::Broken)).await);
        let (persistence_id, change) = (id.to_string(), Some(Change::Skip(true)));
        let request = v1::RepairRequest { persistence_id, sequence_number: 2, change, ..v1::RepairRequest::default() };
        let skipped = settled(async || cairn.maintenance().repair(request.clone()).await).await;
        link.send_replace(Link::Restored);
        skipped
    };
    let (read, skipped) = futures::join!(timeout(2 * WAIT_MAX, read), skip);
    skipped?;
    match read.ok().flatten().as_deref() {
        // A stream that had begun may come from a replica that has not applied the skip yet.
        None | Some([1, 3, 4] | [1, 2, 3, 4]) => Ok(()),
        Some(numbers) => {
            Err(format!("a subscriber got the events {numbers:?} of a write of four, of which 2 was skipped").into())
        }
    }
}

fn connector(link: watch::Sender<Link>, editor: RewindEditor) -> impl Connector {
    move |address| {
        let (link, editor) = (link.clone(), editor.clone());
        async move {
            drop(link.subscribe().wait_for(|link| *link != Link::Broken).await);
            let (client, near) = tokio::io::duplex(PIECE_BYTES_MAX);
            tokio::spawn(proxy(near, network::connect(address).await?, link, editor));
            Ok(client)
        }
    }
}

async fn proxy(client: DuplexStream, node: impl Io, link: watch::Sender<Link>, editor: RewindEditor) -> io::Result<()> {
    let ((mut from_client, mut to_client), (from_node, mut to_node)) = (tokio::io::split(client), tokio::io::split(node));
    let requests = async {
        let mut piece = Vec::with_capacity(PIECE_BYTES_MAX);
        while from_client.read_buf(&mut piece).await? > 0 {
            editor.edit(&mut piece);
            to_node.write_all(&piece).await?;
            piece.clear();
        }
        Ok(())
    };
    let responses = async {
        let bytes_max = if *link.borrow() == Link::Working { BREAKS_AFTER_BYTES as u64 } else { u64::MAX };
        let has_broken = tokio::io::copy(&mut from_node.take(bytes_max), &mut to_client).await? == bytes_max;
        if has_broken && *link.borrow() == Link::Working {
            link.send_replace(Link::Broken);
            drop(link.subscribe().wait_for(|link| *link == Link::Restored).await);
        }
        Ok(())
    };
    tokio::select! {
        biased;
        ended = requests => ended,
        ended = responses => ended,
    }
}
