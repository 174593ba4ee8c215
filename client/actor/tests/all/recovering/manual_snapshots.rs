//! Loading and deleting snapshots with effects.

use super::*;

#[tokio::test(start_paused = true)]
async fn effects_load_and_delete_only_the_selected_snapshots() {
    let fixture = Fixture::with(&[]).await;
    let actor = fixture.spawn(&fixture.kind());
    for event in ["a", "b", "c", "d"] {
        persist(&actor, event).await.unwrap();
        make(&actor, |_, _| Effect::save_snapshot()).await;
    }
    let left = async || {
        tokio::time::sleep(Duration::from_secs(1)).await;
        fixture.snapshots().await
    };
    make(&actor, |_, _| Effect::delete_snapshot(SequenceNumber(3))).await;
    assert_eq!(left().await, [4, 2, 1]);
    let up_to = |number| Criteria { sequence_number_max: SequenceNumber(number), ..Criteria::LATEST };
    make(&actor, move |_, _| Effect::load_snapshot(up_to(3)).and(Effect::delete_snapshots(up_to(1)))).await;
    assert_eq!(left().await, [4, 2]);
    let noted = fixture.notes.all();
    assert!(noted.iter().any(|note| note.contains(r#"Some((SequenceNumber(2), ["a", "b"]))"#)), "{noted:?}");
}
