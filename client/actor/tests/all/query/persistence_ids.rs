//! Persistence id queries.

use super::*;

async fn names(count: usize, stream: &mut (impl Stream<Item = Result<PersistenceId, Error>> + Unpin)) -> Vec<String> {
    let mut names: Vec<String> =
        stream.by_ref().take(count).map_ok(|name| name.as_str().to_owned()).try_collect().await.expect("is read");
    names.sort();
    names
}

#[tokio::test(start_paused = true)]
async fn live_query_returns_existing_then_new_ids_once_each() {
    for fixture in fixtures().await {
        fixture.persist_numbered("e", 1..=10).await;
        fixture.persist_numbered("f", 1..=1).await;
        let mut ids = fixture.read.persistence_ids().await.expect("the query starts");
        assert_eq!(names(2, &mut ids).await, ["e", "f"]);
        assert_quiet(&mut ids).await;
        fixture.persist_numbered("g", 1..=10).await;
        fixture.persist_numbered("e", 11..=12).await;
        assert_eq!(names(1, &mut ids).await, ["g"]);
        assert_quiet(&mut ids).await;
        for name in ["h", "i", "j"] {
            fixture.persist_numbered(name, 1..=1).await;
        }
        assert_eq!(names(3, &mut ids).await, ["h", "i", "j"]);
    }
}

#[tokio::test(start_paused = true)]
async fn journals_with_events_and_snapshots_are_listed_once() {
    for fixture in fixtures().await {
        let expected = ["a", "b", "c", "d", "e", "f"];
        for name in expected {
            fixture.persist_numbered(name, 1..=2).await;
            fixture.save_snapshot(name, 2).await;
        }
        let mut current = fixture.read.current_persistence_ids().await.expect("the query starts");
        assert_eq!(names(9, &mut current).await, expected);
        let mut live = fixture.read.persistence_ids().await.expect("the query starts");
        assert_eq!(names(6, &mut live).await, expected);
        fixture.persist_numbered("a", 3..=3).await;
        fixture.save_snapshot("a", 3).await;
        assert_quiet(&mut live).await;
    }
}

/// Reads the next `count` ids with their offsets.
async fn take_named(stream: &mut NamesWithOffsets, count: usize) -> Vec<(PersistenceId, Offset)> {
    stream.by_ref().take(count).try_collect().await.expect("is read")
}

#[tokio::test(start_paused = true)]
async fn live_and_current_queries_resume_after_every_offset() {
    for fixture in fixtures().await {
        for name in ["b", "d", "f", "h"] {
            fixture.persist_numbered(name, 1..=2).await;
        }
        fixture.delete("f", NO_BOUND).await;
        let mut all = fixture.read.persistence_ids_after(&Offset::START).await.expect("the query starts");
        let mut seen = take_named(&mut all, 4).await;
        for name in ["a", "z"] {
            fixture.persist_numbered(name, 1..=2).await;
        }
        // Append to an existing journal.
        fixture.persist_numbered("d", 3..=3).await;
        seen.extend(take_named(&mut all, 2).await);
        assert_quiet(&mut all).await;
        for (index, (name, offset)) in seen.iter().enumerate() {
            let stored: Offset = offset.to_string().parse().expect("an offset");
            let mut rest = fixture.read.persistence_ids_after(&stored).await.expect("the query starts");
            let expected: BTreeSet<_> = seen[index + 1..].iter().map(|(name, _)| name.clone()).collect();
            assert_eq!(expected.len(), seen.len() - index - 1, "each once");
            let found: BTreeSet<_> = take_named(&mut rest, expected.len()).await.into_iter().map(|(name, _)| name).collect();
            assert_eq!(found, expected, "after {name}, at {offset}");
            assert_quiet(&mut rest).await;
            let current = fixture.read.current_persistence_ids_after(&stored).await.expect("the query starts");
            let mut found: Vec<_> = current.map_ok(|(name, _)| name).try_collect().await.expect("is read");
            found.sort();
            assert_eq!(found, Vec::from_iter(expected), "now, after {name}, at {offset}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn journal_created_after_the_offset_is_listed_even_if_its_first_events_are_deleted() {
    for fixture in fixtures().await {
        let mut all = fixture.read.persistence_ids_after(&Offset::START).await.expect("the query starts");
        fixture.persist_numbered("old", 1..=2).await;
        let (_, offset) = take_named(&mut all, 1).await.remove(0);
        fixture.persist_numbered("old", 3..=4).await;
        fixture.persist_numbered("late", 1..=3).await;
        fixture.delete("late", 2).await;
        let mut rest = fixture.read.persistence_ids_after(&offset).await.expect("the query starts");
        assert_eq!(take_named(&mut rest, 1).await[0].0, id("late"));
        assert_quiet(&mut rest).await;
    }
}

#[tokio::test]
async fn current_query_lists_the_ids_that_existed_at_its_start_once_each() {
    for fixture in fixtures().await {
        for name in ["a", "b", "c"] {
            fixture.persist_numbered(name, 1..=20).await;
        }
        fixture.delete("c", NO_BOUND).await;
        fixture.cairn.journal("claimed only").expect("a valid id").claim().await.expect("is claimed");
        let mut ids = fixture.read.current_persistence_ids().await.expect("the query starts");
        fixture.persist_numbered("d", 1..=1).await;
        assert_eq!(names(9, &mut ids).await, ["a", "b", "c"]);
    }
}

#[tokio::test]
async fn pages_are_in_bytewise_order_and_omit_journals_that_never_had_events() {
    for fixture in fixtures().await {
        for name in ["d", "b", "a", "c"] {
            fixture.persist_numbered(name, 1..=2).await;
        }
        fixture.delete("b", NO_BOUND).await;
        fixture.cairn.journal("claimed only").expect("a valid id").claim().await.expect("is claimed");
        for (after, limit, expected) in
            [(None, 2, vec!["a", "b"]), (Some(id("b")), 2, vec!["c", "d"]), (Some(id("d")), 2, vec![]), (None, 0, vec![])]
        {
            let page = fixture.read.persistence_ids_page(after.as_ref(), limit).await.expect("is read");
            assert!(page.iter().map(PersistenceId::as_str).eq(expected), "{limit} after {after:?}: {page:?}");
        }
    }
}
