//! Corrupt, truncated and foreign objects are refused by name.

use bytes::Bytes;

use crate::Error;
use crate::tests::{Fixture, SECOND};

/// An archive whose newest restore point needs every object.
async fn archived(first_agent: u64) -> Fixture {
    let mut fixture = Fixture::new();
    fixture.agents = first_agent;
    fixture.cluster.state().frame_delay = SECOND / 100;
    let (_, running) = fixture.spawn();
    tokio::time::sleep(SECOND / 100).await;
    fixture.write_for(12).await;
    running.abort();
    fixture
}

async fn assert_refused(fixture: &Fixture, name: &str, how: &str) {
    let verified = async { fixture.archive().await?.verify(|_| {}).await.map(drop) };
    for result in [verified.await, fixture.restore_latest().await.map(drop)] {
        let error = result.expect_err(name);
        assert!(matches!(error, Error::Corrupt { .. } | Error::Missing { .. }), "{name}: {error}");
        assert!(error.to_string().contains(name) && error.to_string().contains(how), "{name}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn flipped_bit_in_any_byte_is_refused() {
    let fixture = archived(0).await;
    let names = fixture.store.names().await;
    for name in [&names[0], "cairn-archive", &names[names.len() - 2]] {
        let content = fixture.store.content(name).await;
        for at in 0..content.len() {
            let mut corrupt = content.to_vec();
            corrupt[at] ^= 1 << (at % 8);
            fixture.store.replace(name, corrupt).await;
            assert_refused(&fixture, name, "corrupt").await;
        }
        fixture.store.replace(name, content).await;
    }
    fixture.check_all_points().await;
}

#[tokio::test(start_paused = true)]
async fn truncated_extended_or_missing_object_is_refused() {
    let fixture = archived(0).await;
    let names = fixture.store.names().await;
    for name in &names {
        let content = fixture.store.content(name).await;
        for length in [0, 10, 30, content.len() - 9, content.len() - 1] {
            fixture.store.replace(name, content.slice(..length)).await;
            assert_refused(&fixture, name, "truncated").await;
        }
        fixture.store.replace(name, [&content[..], &[0]].concat()).await;
        assert_refused(&fixture, name, "too long").await;
        // Without its last increment, an archive is merely older.
        if Some(name) != names.last() {
            fixture.store.remove(name).await;
            assert_refused(&fixture, name, "missing").await;
        }
        fixture.store.replace(name, content).await;
    }
}

#[tokio::test(start_paused = true)]
async fn foreign_or_misplaced_object_is_refused() {
    let (fixture, other) = (archived(0).await, archived(7).await);
    let name = "increments/000000000002";
    fixture.store.replace(name, other.store.content(name).await).await;
    assert_refused(&fixture, name, "another archive").await;
    fixture.store.replace(name, fixture.store.content("increments/000000000001").await).await;
    assert_refused(&fixture, name, "misplaced").await;
    fixture.store.replace(name, "a file that something else has left here").await;
    assert_refused(&fixture, name, "not part of a Cairn archive").await;
}

#[tokio::test(start_paused = true)]
async fn newer_version_is_not_reported_as_corruption() {
    let fixture = archived(0).await;
    let mut header = fixture.store.content("cairn-archive").await.to_vec();
    header[9] = 2;
    let end = header.len() - 16;
    let checksum = xxhash_rust::xxh3::xxh3_64(&header[..end]).to_be_bytes();
    header[end..end + 8].copy_from_slice(&checksum);
    fixture.store.replace("cairn-archive", Bytes::from(header)).await;
    assert!(matches!(fixture.archive().await, Err(Error::NewerVersion { version: 2, .. })));
}

#[tokio::test(start_paused = true)]
async fn empty_store_has_no_archive() {
    assert!(matches!(Fixture::new().archive().await, Err(Error::NoArchive)));
}
