//! Readers that resume after a restore: the queries of the actor library, `journal tail --shard` and consumer groups.

use cairn_actor::query::{Offset, ReadJournal};
use cairn_client::{Cairn, Error};
use futures::TryStreamExt;
use serde_json::Value;

use crate::backup::{Archive, refused, single_node};
use crate::one_address::{Tail, texts};
use crate::support::{Cluster, wait_for};
use crate::{ClusterDir, one_thread};

/// The payloads after a stored offset, and the offset of the last. Every other kind of query must judge the offset alike.
fn query(cluster: &Cluster, offset: &str) -> Result<(Vec<String>, String), Error> {
    one_thread().block_on(async {
        let read = ReadJournal::new(Cairn::connect(cluster.endpoints.split(',')).await?);
        let mut offset: Offset = offset.parse().expect("is an offset");
        let events = read.current_all_events(&offset).await;
        let refusal = events.as_ref().err().cloned();
        if let Offset::Positions { filter, .. } = &mut offset {
            *filter = None;
        }
        assert_eq!(read.events_by_tag("tag", &offset).await.err(), refusal);
        assert_eq!(read.events_by_slices(None, 0..=1023, &offset).await.err(), refusal);
        assert_eq!(read.persistence_ids_after(&offset).await.err(), refusal);
        let events: Vec<_> = events?.try_collect().await?;
        let payloads = events.iter().map(|envelope| String::from_utf8_lossy(&envelope.event.event.payload.bytes).into_owned());
        Ok((payloads.collect(), events.last().expect("there are events").offset.to_string()))
    })
}

/// The payloads after `--after`, up to `last`, and the offset of that.
fn tail(cluster: &Cluster, shard: &str, after: &str, last: &str) -> (Vec<String>, String) {
    let mut tail = Tail::start(cluster, &["--shard", shard, "--after", after]);
    let has_last = |printed: &String| texts(printed).last().is_some_and(|text| text == last);
    let printed = wait_for("tail prints the last event", || Some(tail.printed()).filter(has_last));
    let event: Value = serde_json::from_str(printed.lines().last().expect("a line")).expect("JSON");
    (texts(&printed), event["offset"].as_str().expect("an offset").to_owned())
}

#[test]
fn offsets_past_the_restore_point_are_refused_although_the_new_cluster_has_reached_them() {
    let root = ClusterDir::new();
    let mut cluster = single_node(&root.cluster());
    let shard = cairn_machine::Slice::of(&cairn_client::PersistenceId::new("account").expect("valid")).shard(2).0.to_string();
    let archive = Archive::in_directory(&cluster.dir.join("archive"));
    cluster.run(&["journal", "append", "account", "a"]).ok();
    let (early, early_tail) = (query(&cluster, "start").expect("reads").1, tail(&cluster, &shard, "0", "a").1);
    archive.create(&cluster).ok();
    cluster.run(&["journal", "append", "account", "lost"]).ok();
    let (late, late_tail) = (query(&cluster, &early).expect("reads").1, tail(&cluster, &shard, "1", "lost").1);
    cluster.kill_all();
    let _restored = archive.restore(&cluster, "restored", &[]);
    cluster.run(&["journal", "append", "account", "b", "c"]).ok();

    let (events, own) = query(&cluster, &early).expect("the offset is before the restore point");
    assert_eq!(events, ["b", "c"]);
    let Err(Error::Rewind { offset, message }) = query(&cluster, &late) else { panic!("{late} is not refused") };
    let rewound = Offset::from(&offset).to_string();
    assert!(message.ends_with(&rewound), "{message}");
    assert_eq!(query(&cluster, &rewound).expect("is valid").0, ["b", "c"]);
    assert_eq!(query(&cluster, &format!("positions:2,{shard}=1")).expect("the form of 0.2.0 loads").0, ["b", "c"]);
    let foreign = format!("positions:2@{},{shard}=1", uuid::Uuid::max());
    assert!(matches!(query(&cluster, &foreign), Err(Error::Invalid { .. })));

    let id = cluster.ready()["cluster_id"].as_str().expect("an id").to_owned();
    let run_tail = |after: &str| cluster.run(&["journal", "tail", "--shard", &shard, "--after", after]);
    refused(run_tail(&late_tail), 3, &format!("--after 1@{id}"));
    refused(run_tail("2"), 3, &format!("--after 2@{id}"));
    refused(run_tail(&format!("1@{}", uuid::Uuid::max())), 3, "belongs to cluster");
    for after in ["1", &early_tail, &format!("1@{id}")] {
        assert_eq!(tail(&cluster, &shard, after, "c").0, ["b", "c"]);
    }
    assert_eq!(tail(&cluster, &shard, &format!("2@{id}"), "c").0, ["c"]);
    cluster.run(&["journal", "append", "account", "d"]).ok();
    assert_eq!(query(&cluster, &own).expect("the offset is of the restored cluster").0, ["d"]);
}

#[test]
fn consumer_group_is_restored_with_its_progress_and_skips_no_new_event() {
    let root = ClusterDir::new();
    let mut cluster = single_node(&root.cluster());
    let archive = Archive::in_directory(&cluster.dir.join("archive"));
    let consume = |cluster: &Cluster| texts(&cluster.run(&["consumer", "run", "g", "--exit-when-idle", "--", "cat"]).ok());
    // A retry is answered once the progress is stored.
    let store_progress = |cluster: &Cluster| cluster.run(&["consumer", "retry", "g"]).ok();
    cluster.run(&["consumer", "create", "g"]).ok();
    cluster.run(&["journal", "append", "account", "a"]).ok();
    assert_eq!(consume(&cluster), ["a"]);
    store_progress(&cluster);
    archive.create(&cluster).ok();
    cluster.run(&["journal", "append", "account", "lost", "lost", "lost"]).ok();
    assert_eq!(consume(&cluster), ["lost"; 3]);
    store_progress(&cluster);
    cluster.kill_all();

    let _restored = archive.restore(&cluster, "restored", &[]);
    cluster.run(&["journal", "append", "account", "b", "c"]).ok();
    cluster.run(&["consumer", "resume", "g"]).ok();
    assert_eq!(consume(&cluster), ["b", "c"]);
}
