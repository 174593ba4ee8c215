//! Which journals there are.

use super::*;

async fn names(count: usize, stream: &mut (impl Stream<Item = Result<PersistenceId, Error>> + Unpin)) -> Vec<String> {
    let mut names: Vec<String> =
        stream.by_ref().take(count).map_ok(|name| name.as_str().to_owned()).try_collect().await.expect("is read");
    names.sort();
    names
}

#[tokio::test(start_paused = true)]
async fn existing_ones_are_found_and_then_new_ones_each_once() {
    for world in worlds().await {
        world.persist_numbered("e", 1..=10).await;
        world.persist_numbered("f", 1..=1).await;
        let mut ids = world.read.persistence_ids().await.expect("begins");
        assert_eq!(names(2, &mut ids).await, ["e", "f"]);
        assert_silent(&mut ids).await;
        world.persist_numbered("g", 1..=10).await;
        world.persist_numbered("e", 11..=12).await;
        assert_eq!(names(1, &mut ids).await, ["g"]);
        assert_silent(&mut ids).await;
        for name in ["h", "i", "j"] {
            world.persist_numbered(name, 1..=1).await;
        }
        assert_eq!(names(3, &mut ids).await, ["h", "i", "j"]);
    }
}

#[tokio::test(start_paused = true)]
async fn journals_with_events_and_snapshots_are_named_once() {
    for world in worlds().await {
        let expected = ["a", "b", "c", "d", "e", "f"];
        for name in expected {
            world.persist_numbered(name, 1..=2).await;
            world.save_snapshot(name, 2).await;
        }
        let mut current = world.read.current_persistence_ids().await.expect("begins");
        assert_eq!(names(9, &mut current).await, expected);
        let mut live = world.read.persistence_ids().await.expect("begins");
        assert_eq!(names(6, &mut live).await, expected);
        world.persist_numbered("a", 3..=3).await;
        world.save_snapshot("a", 3).await;
        assert_silent(&mut live).await;
    }
}

/// The next names, each with its offset.
async fn take_named(stream: &mut NamesWithOffsets, count: usize) -> Vec<(PersistenceId, Offset)> {
    stream.by_ref().take(count).try_collect().await.expect("is read")
}

#[tokio::test(start_paused = true)]
async fn the_live_question_and_the_current_one_go_on_after_every_offset_with_the_rest_each_once() {
    for world in worlds().await {
        for name in ["b", "d", "f", "h"] {
            world.persist_numbered(name, 1..=2).await;
        }
        world.delete("f", NO_BOUND).await;
        let mut all = world.read.persistence_ids_after(&Offset::START).await.expect("begins");
        let mut seen = take_named(&mut all, 4).await;
        for name in ["a", "z"] {
            world.persist_numbered(name, 1..=2).await;
        }
        // More of an old one.
        world.persist_numbered("d", 3..=3).await;
        seen.extend(take_named(&mut all, 2).await);
        assert_silent(&mut all).await;
        for (index, (name, offset)) in seen.iter().enumerate() {
            let stored: Offset = offset.to_string().parse().expect("an offset");
            let mut rest = world.read.persistence_ids_after(&stored).await.expect("begins");
            let expected: BTreeSet<_> = seen[index + 1..].iter().map(|(name, _)| name.clone()).collect();
            assert_eq!(expected.len(), seen.len() - index - 1, "each once");
            let found: BTreeSet<_> = take_named(&mut rest, expected.len()).await.into_iter().map(|(name, _)| name).collect();
            assert_eq!(found, expected, "after {name}, at {offset}");
            assert_silent(&mut rest).await;
            let current = world.read.current_persistence_ids_after(&stored).await.expect("begins");
            let mut found: Vec<_> = current.map_ok(|(name, _)| name).try_collect().await.expect("is read");
            found.sort();
            assert_eq!(found, Vec::from_iter(expected), "now, after {name}, at {offset}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_journal_that_began_after_the_offset_and_lost_its_first_events_is_named_and_an_old_one_is_not() {
    for world in worlds().await {
        let mut all = world.read.persistence_ids_after(&Offset::START).await.expect("begins");
        world.persist_numbered("old", 1..=2).await;
        let (_, offset) = take_named(&mut all, 1).await.remove(0);
        world.persist_numbered("old", 3..=4).await;
        world.persist_numbered("late", 1..=3).await;
        world.delete("late", 2).await;
        let mut rest = world.read.persistence_ids_after(&offset).await.expect("begins");
        assert_eq!(take_named(&mut rest, 1).await[0].0, id("late"));
        assert_silent(&mut rest).await;
    }
}

#[tokio::test]
async fn the_current_ones_are_those_of_the_start_each_once() {
    for world in worlds().await {
        for name in ["a", "b", "c"] {
            world.persist_numbered(name, 1..=20).await;
        }
        world.delete("c", NO_BOUND).await;
        world.cairn.journal("claimed only").expect("a name").claim().await.expect("is claimed");
        let mut ids = world.read.current_persistence_ids().await.expect("begins");
        world.persist_numbered("d", 1..=1).await;
        assert_eq!(names(9, &mut ids).await, ["a", "b", "c"]);
    }
}

#[tokio::test]
async fn pages_of_names_come_in_bytewise_order_without_those_that_never_held_an_event() {
    for world in worlds().await {
        for name in ["d", "b", "a", "c"] {
            world.persist_numbered(name, 1..=2).await;
        }
        world.delete("b", NO_BOUND).await;
        world.cairn.journal("claimed only").expect("a name").claim().await.expect("is claimed");
        for (after, limit, expected) in
            [(None, 2, vec!["a", "b"]), (Some(id("b")), 2, vec!["c", "d"]), (Some(id("d")), 2, vec![]), (None, 0, vec![])]
        {
            let page = world.read.persistence_ids_page(after.as_ref(), limit).await.expect("is read");
            assert!(page.iter().map(PersistenceId::as_str).eq(expected), "{limit} after {after:?}: {page:?}");
        }
    }
}
