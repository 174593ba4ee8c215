//! Imports with original times during a rolling upgrade, under random faults.

use std::time::Duration;

use cairn_client::{DeleteMarks, Error, ImportedWrite, PersistenceId, Write};
use cairn_machine::{Event, NodeId, Origin, SequenceNumber, Timestamp, WriteOutcome, WriterId};
use cairn_simulation::{Simulation, Who};
use futures::TryStreamExt;

const UPGRADE: Duration = Duration::from_secs(25);

fn time_of(number: u64) -> Timestamp {
    Timestamp((number * 7_919 % 101).cast_signed())
}

fn import(number: u64) -> ImportedWrite {
    let write = Write {
        persistence_id: PersistenceId::new(format!("journal-{number}")).expect("is valid"),
        writer: WriterId::new("importer").expect("is valid"),
        epoch: None,
        after: Some(SequenceNumber(0)),
        atomic_writes: vec![vec![Event { sequence_number: SequenceNumber(number), ..Event::default() }]],
    };
    ImportedWrite {
        source: None,
        write,
        marks: DeleteMarks::default(),
        origins: vec![Origin { timestamp: Some(time_of(number)), writer: WriterId::new("original").ok() }],
    }
}

/// The old node panics if a new command reaches it.
#[test]
fn imported_times_wait_for_the_last_upgrade_and_then_survive_faults() {
    let mut refusals = 0;
    for seed in 1..=4 {
        let (sender, refused) = std::sync::mpsc::channel();
        Simulation::new(seed).shards(2).swarm().outdated_until(3, UPGRADE).run(move |cluster| async move {
            let (cairn, mut acknowledged) = (cluster.client().with_deadline(Duration::from_secs(2)), Vec::new());
            let (mut number, mut is_upgraded) = (0, false);
            while cluster.elapsed() < Duration::from_secs(60) || acknowledged.len() < 30 {
                number += 1;
                if !is_upgraded && cluster.elapsed() > UPGRADE {
                    let restart = cairn_simulation::Fault::Crash { who: Who::Node(3), power_cut: false };
                    is_upgraded = cluster.try_begin_for(restart, Duration::from_secs(1)).await == Some(NodeId(3));
                }
                match cairn.import_batch(&[import(number)]).await {
                    Ok(replies) if matches!(replies[0].outcomes[0], WriteOutcome::Stored { .. }) => acknowledged.push(number),
                    Err(Error::Unsafe { .. }) => sender.send(())?,
                    _ => {}
                }
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
            cluster.heal_for_good().await;
            cluster.ready().await;
            let cairn = cluster.client();
            let all: Vec<_> =
                cairn.subscribe().current().start().into_stream().map_ok(|event| event.stored).try_collect().await?;
            assert!(all.iter().all(|stored| stored.timestamp == time_of(stored.event.sequence_number.0)));
            assert!(all.iter().all(|stored| stored.writer.as_str() == "original"));
            assert!(acknowledged.iter().all(|number| all.iter().any(|stored| stored.event.sequence_number.0 == *number)));
            let late: Vec<_> = cairn.subscribe().since(Timestamp(50)).current().start().into_stream().try_collect().await?;
            assert_eq!(late.len(), all.iter().filter(|stored| stored.timestamp.0 >= 50).count());
            Ok(())
        });
        refusals += refused.try_iter().count();
    }
    assert!(refusals > 0, "the gate refused nothing");
}
