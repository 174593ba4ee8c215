//! Generates and checks `src/akka.md`, the table that maps Akka's API to this crate.
//!
//! The table is built from the `Akka:` annotations in doc comments, and must cover every name in `tests/akka_members`. That
//! directory has one file per Akka reference document, and one for the rest of the classic and typed APIs. Names that are not API
//! members are listed after a dash, to show that they were not overlooked.
//!
//! After changing an annotation, run this test with `UPDATE_TABLE=1`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Akka names that have no direct equivalent, with the alternative. Each entry lists names separated by whitespace.
const ABSENT: &[(&str, &str)] = &[
    ("ActorBase", "Cairn has only persistent actors; use a task, or a kameo or ractor actor"),
    (
        "Become become BecomeStacked",
        "`match` in `Behavior::handle`: on the state, or on a field of the behavior (reset by a restart)",
    ),
    (
        "CommandAsync CommandAnyAsync RunTask Effect.async",
        "`Context::pipe_to_self`; use `Effect::stash` for commands that must wait for the result",
    ),
    (
        "CommandHandlerBuilder CommandHandlerWithReplyBuilder newCommandHandlerBuilder newCommandHandlerWithReplyBuilder onCommand \
         onAnyCommand CommandAny",
        "`match` on the command in `Behavior::handle`",
    ),
    ("forState forStateType forNullState forNonNullState forAnyState", "`match` on the state, in the handler"),
    ("Config", "no configuration file; pass settings to `ActorSystem::builder` and `ActorKind`"),
    ("Effect.asyncReply", "`Context::pipe_to_self`, then reply when handling the result"),
    ("EffectFactories", "the functions of `Effect`"),
    ("EventHandlerBuilder newEventHandlerBuilder onEvent onAnyEvent", "`match` on the event in `Behavior::apply`"),
    ("EventWriter", "[`Cairn::write`](cairn_client::Cairn::write), with sequence numbers chosen by the caller"),
    ("EventSourcedProducerQueue", "not implemented; use an `Outbox` for at-least-once delivery"),
    ("FilteredPayload EventEnvelope.filtered", "a `ReadEventAdapter` that maps the stored event to no events"),
    ("ExtendedActorSystem", "adapters are plain values; pass dependencies to their constructors"),
    ("IActorContext", "a store is not an actor and needs no context"),
    ("IJournalRequest", "call the store's methods directly"),
    (
        "InmemJournal MemoryJournal PersistenceTestKitPlugin PersistenceTestKitSnapshotPlugin PersistenceTestKitReadJournal \
         PersistenceTestKitReadJournalProvider PersistenceTestKitDurableStateStore \
         PersistenceTestKitDurableStateStorePlugin PersistenceTestKitDurableStateStoreProvider EventStorage \
         SnapshotStorage SnapshotMeta",
        "[`MemoryCairn`](cairn_client::memory::MemoryCairn): in-memory journals and snapshots with a cluster's semantics",
    ),
    ("LocalSnapshotStore", "the cluster stores snapshots; in tests, use [`MemoryCairn`](cairn_client::memory::MemoryCairn)"),
    ("LoopMessageSuccess", "`Effect::defer` handlers are queued inside the actor and never reach the store"),
    ("NoSnapshotStore NoSnapshotStoreException", "a kind without `ActorKind::snapshots` neither saves nor loads snapshots"),
    (
        "PersistenceInit auto-start-journals auto-start-snapshot-stores initializeDefaultPlugins initializePlugins",
        "a store needs no initialization before its first use",
    ),
    (
        "PersistencePluginProxy \
         PersistencePluginProxyExtension setTargetLocation",
        "each process connects to the cluster with its own client",
    ),
    (
        "PersistentFSM AbstractPersistentFSM PersistentFSMMigration FSM StateChangeEvent PersistentFsmEvent",
        "an ordinary `Behavior` whose state is an enum",
    ),
    ("goto applying", "`Effect::persist`; `Behavior::apply` computes the next state from the event"),
    ("PostStop postStop PreRestart preRestart", "implement `Drop` for the behavior; each incarnation has its own instance"),
    ("ReceivePluginInternal receivePluginInternal", "add methods to your custom store"),
    (
        "ReplicatedEventSourcing ReplicatedEventSourcedBehavior ReplicationContext ReplicationId ReplicaId ORSet LwwTime \
         Counter OpCrdt withReplicatedEventInterceptor ReplicationInterceptor commonJournalConfig \
         perReplicaJournalConfig",
        "not implemented; each journal has one writer, and the cluster tolerates node failures",
    ),
    ("SignalHandlerBuilder newSignalHandlerBuilder onSignal", "`match` on the signal in `Behavior::on_signal`"),
    (
        "TimeBasedUUID TimestampOffset \
         TimestampOffsetBySlice toTimestampOffset Offset.timestamp Offset.timeBasedUUID",
        "an `Offset` is based on commit positions, not on time",
    ),
    ("UnpersistentBehavior fromEventSourced fromDurableState", "`given`, which needs no store"),
    ("actorInstanceId", "the writer id and the claim epoch identify an incarnation"),
    ("auto-migrate-manifest", "`Versioned::also_reads`, for data stored under another name"),
    ("class", "pass the store to `ActorSystem::new`; it is not configured by class name"),
    ("dir", "the cluster stores snapshots, in each node's `data_dir`"),
    (
        "clear clearAll clearAllPreservingSeqNumbers clearByIdPreservingSeqNumbers clearByPersistenceId",
        "start each test with a new `given` or a new `MemoryCairn`",
    ),
    (
        "EventsBySliceFirehoseQuery EventsBySliceFirehoseReadJournalProvider",
        "`ReadJournal::events_by_slices` returns the same events; they are pushed, so there is no polling to share",
    ),
    (
        "eventsByPersistenceIdTyped currentEventsByPersistenceIdTyped \
         EventsByPersistenceIdTypedQuery CurrentEventsByPersistenceIdTypedQuery",
        "`ReadJournal::events_by_persistence_id` and its `current_` form",
    ),
    (
        "PersistenceId.concat PersistenceId.apply",
        "a persistence id is a string, with a vertical bar between the entity type and the id",
    ),
    (
        "journalPluginId withJournalPluginId snapshotPluginId withSnapshotPluginId withDurableStateStorePluginId",
        "a system has one store; create another `ActorSystem` to use another store",
    ),
    (
        "max-load-attempts",
        "not configurable; recovery tries the three newest snapshots, then replays all events if they still exist",
    ),
    ("max-message-batch-size", "has no effect in Akka; pending events are batched into one write, up to the journal's limits"),
    ("persistentActor", "a store call returns its result to the caller"),
    ("plugin-dispatcher", "store calls are futures that run on the caller's runtime"),
    ("PersistenceQuery ReadJournalProvider readJournalFor scaladslReadJournal", "`ReadJournal::new`, with a client"),
    ("PublishedEvent withEventPublishing", "stored events are pushed to views and to live `ReadJournal` queries"),
    ("publish-plugin-commands", "a test aid in Akka; here a deletion is complete when its call returns"),
    ("replay-batch-size", "a replay is a stream with back-pressure"),
    ("restart RestartResult", "a new `given`, with the persisted events"),
    (
        "runtimePluginConfig RuntimePluginConfig journalPluginConfig withJournalPluginConfig snapshotPluginConfig \
         withSnapshotPluginConfig",
        "create a store with the settings that you need and pass it to `ActorSystem::new`",
    ),
    ("sender", "include a `ReplyTo` in the command"),
    ("NoSender", "events have no sender, so there is nothing to clear"),
    ("IPersistentRepresentation.Sender", "events have no sender, so there is nothing to clear"),
    ("snapshot-after", "`ActorKind::retention`, as for every actor"),
    ("snapshotterId", "an actor's snapshots are saved under its persistence id, a view's under its view id"),
    (
        "startTimerAtFixedRate",
        "`Context::start_repeated_timer`, which does not catch up on ticks missed while the actor was busy",
    ),
    ("stream-dispatcher", "store calls are futures that run on the caller's runtime"),
    ("withEnforcedReplies", "replies are not enforced; a caller that gets no reply receives `AskError::NoAnswer`"),
    ("withVerifyCommands verifyCommands", "commands never leave the process and are not serialized"),
    (
        "withVerifyEquality verifyEquality",
        "`then_state` after `Scenario::formatted_by`, which applies each event after a serialization round trip",
    ),
    (
        "withVerifyState verifyState",
        "an actor on [`MemoryCairn`](cairn_client::memory::MemoryCairn) that saves a snapshot and recovers from it",
    ),
    (
        "DurableStateBehaviorTestKit",
        "`given(Durable(..))`, or read and write the state on [`MemoryCairn`](cairn_client::memory::MemoryCairn)",
    ),
    ("withTaggerForState", "tags depend only on the event; put the data that they need in the event"),
    ("write-response-global-order", "always off; responses are ordered only within a journal"),
    ("Recovery.replayOnlyLast", "not implemented; if each event holds the full state, use a `DurableBehavior`"),
    (
        "Effect.persistWithMetadata EventWithMetadata",
        "put the metadata in the event; a custom `EventFormat` can move it to `NewEvent::metadata`",
    ),
    ("currentMetadata", "`EventFormat::from_journal` receives the stored metadata and can copy it into the event"),
    (
        "EventEnvelope.metadata eventMetadata EventEnvelope.withMetadata removeMetadata",
        "a field of the `StoredEvent` in an `Envelope`",
    ),
    ("withPersistenceId withEvent withTags", "the fields of an `Envelope`, and of the `StoredEvent` in it, are public"),
    (
        "PersistentRepr.payload PersistentRepr.manifest PersistentRepr.deleted PersistentRepr.update withPayload withManifest \
         withTimestamp PersistentRepr.withMetadata",
        "the fields of a `StoredEvent` are public",
    ),
    ("EffectBuilder.state", "effects are opaque; use `given` to check their results"),
    (
        "withChangeEventHandler ChangeEventHandler updateHandler deleteHandler DurableStateUpdateWithChangeEventStore",
        "not implemented; `changes` returns the new states, and a `Behavior` provides events",
    ),
    (
        "LatestEventTimestampQuery latestEventTimestamp",
        "not implemented; take the latest timestamp that `current_events_by_slices` returns after a stored offset",
    ),
    (
        "CurrentPersistenceIdsForEntityTypeQuery",
        "`Cairn::journals`, with the entity type and a vertical bar as the prefix; it also lists journals that were only claimed",
    ),
    ("deleteEventsOnSnapshot", "`Effect::delete_events`, in response to `Signal::SnapshotSaved`"),
    ("QueryCorrelationId withCorrelationId", "not implemented"),
    ("eventOption withEventOption", "an `Envelope` always has its event"),
    ("adaptersFor EventAdapters.get", "adapters are part of a kind's `Format`; there is no registry"),
    ("MessageSerializer SnapshotSerializer", "a store receives payloads that are already serialized"),
    ("circuit-breaker.exception-allowlist", "not configurable; only errors that indicate an unreachable store count as failures"),
    (
        "LeveldbReadJournal LeveldbReadJournalProvider SharedLeveldbJournal SharedLeveldbStore",
        "a cluster, which can be a single embedded node",
    ),
    ("CommandResult.command", "the test already has the command that it sent"),
    ("assertTimeout pollInterval", "a `Scenario` never waits"),
];

/// [`ABSENT`] with one entry per name.
fn absent() -> BTreeMap<&'static str, &'static str> {
    ABSENT.iter().flat_map(|(names, instead)| names.split_whitespace().map(|name| (name, *instead))).collect()
}

fn source() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

fn files(dir: &Path, found: &mut Vec<PathBuf>) {
    let mut entries: Vec<_> =
        std::fs::read_dir(dir).expect("the directory exists").map(|entry| entry.expect("the entry is readable").path()).collect();
    entries.sort();
    for path in entries {
        if path.is_dir() {
            files(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
}

/// Returns the terms in backticks, except links, which refer to this crate's names.
fn terms(text: &str) -> impl Iterator<Item = &str> {
    let parts: Vec<_> = text.split('`').collect();
    let terms: Vec<_> = parts.windows(2).step_by(2).filter(|pair| !pair[0].ends_with('[')).map(|pair| pair[1]).collect();
    terms.into_iter()
}

/// Returns the API members in one of the lists.
fn members(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with("# ") && !line.starts_with("- "))
}

/// Returns the kind and name of the linkable item that a line declares, if any.
fn declared(line: &str) -> Option<(&'static str, String)> {
    let line = line.trim_start();
    let line = line.strip_prefix("pub ").unwrap_or(line);
    let line = line.strip_prefix("async ").unwrap_or(line);
    let line = line.strip_prefix("const fn ").map_or(line, |_| &line["const ".len()..]);
    for (keyword, kind) in [
        ("fn ", "member"),
        ("const ", "member"),
        ("struct ", "struct"),
        ("enum ", "type"),
        ("trait ", "type"),
        ("type ", "type"),
        ("mod ", "type"),
    ] {
        if let Some(rest) = line.strip_prefix(keyword) {
            return Some((kind, name(rest)));
        }
    }
    // A field or a variant.
    let name = name(line);
    (!name.is_empty()).then_some(("member", name))
}

fn name(text: &str) -> String {
    text.chars().take_while(|letter| letter.is_alphanumeric() || *letter == '_').collect()
}

/// The type that an `impl` block is for.
fn implemented(line: &str) -> Option<String> {
    let rest = line.strip_prefix("impl")?;
    let rest = if rest.starts_with('<') { &rest[closing(rest)? + 1..] } else { rest };
    let target = rest.split(" for ").last().unwrap_or(rest);
    Some(name(target.trim_start()))
}

/// Returns the index of the `>` that matches the leading `<`.
fn closing(text: &str) -> Option<usize> {
    let mut depth = 0;
    let mut before = ' ';
    for (at, letter) in text.char_indices() {
        match letter {
            '<' => depth += 1,
            '>' if before != '-' && before != '=' => depth -= 1,
            _ => {}
        }
        before = letter;
        if depth == 0 {
            return Some(at);
        }
    }
    None
}

/// Returns the public path and the source text of every module.
fn modules() -> Vec<(Vec<String>, String)> {
    let (root, mut paths) = (source(), Vec::new());
    files(&root, &mut paths);
    let mut modules = Vec::new();
    for path in paths {
        let module = path.strip_prefix(&root).expect("the file is under the source root").with_extension("");
        let module: Vec<_> = module.iter().map(|part| part.to_string_lossy().into_owned()).filter(|part| part != "lib").collect();
        let module = reachable(&root, &module);
        modules.push((module, std::fs::read_to_string(&path).expect("the file is readable")));
    }
    modules
}

/// Maps each Akka term to the paths of its equivalents in this crate.
fn found() -> BTreeMap<String, BTreeSet<String>> {
    let mut found: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let modules = modules();
    let types = |(module, text): &(Vec<String>, String)| {
        let names = text.lines().filter(|line| line.starts_with("pub ")).filter_map(declared);
        names.filter(|(kind, _)| *kind != "member").map(|(_, name)| (name, module.clone())).collect::<Vec<_>>()
    };
    let homes: BTreeMap<String, Vec<String>> = modules.iter().flat_map(types).collect();
    for (module, text) in &modules {
        let (mut enclosing, mut is_struct, mut pending, mut is_open) = (String::new(), false, Vec::new(), false);
        let mut member = String::new();
        for line in text.lines() {
            let trimmed = line.trim_start();
            if let Some(doc) = trimmed.strip_prefix("///").or_else(|| trimmed.strip_prefix("//!")) {
                let doc = doc.trim();
                if let Some((_, rest)) = doc.split_once("Akka: ") {
                    is_open = true;
                    pending.extend(terms(rest).map(str::to_owned));
                } else if doc.is_empty() {
                    is_open = false;
                } else if is_open {
                    pending.extend(terms(doc).map(str::to_owned));
                }
                continue;
            }
            is_open = false;
            if trimmed.is_empty() || trimmed.starts_with("#[") || trimmed.starts_with("//") {
                continue;
            }
            let is_top = !line.starts_with(' ');
            let declared = declared(line);
            if is_top {
                is_struct = declared.as_ref().is_some_and(|(kind, _)| *kind == "struct");
                enclosing = implemented(line).or_else(|| declared.as_ref().map(|(_, name)| name.clone())).unwrap_or_default();
            }
            let taken = std::mem::take(&mut pending);
            let Some((_, mut name)) = declared else { continue };
            // A variant's field links to the variant.
            if line.starts_with("        ") {
                name.clone_from(&member);
            } else {
                member.clone_from(&name);
            }
            if taken.is_empty() {
                continue;
            }
            let mut here = module.clone();
            if !is_top {
                here = homes.get(&enclosing).unwrap_or(module).clone();
                here.push(enclosing.clone());
            }
            // A private field links to its struct.
            if is_top || !is_struct || trimmed.starts_with("pub ") {
                here.push(name);
            }
            for term in taken {
                found.entry(term).or_default().insert(here.join("::"));
            }
        }
    }
    found
}

/// Returns the public prefix of a module path. Items in a private module are attributed to its parent.
fn reachable(root: &Path, module: &[String]) -> Vec<String> {
    let mut reachable: Vec<String> = module.iter().take(1).cloned().collect();
    for (above, below) in module.iter().zip(module.iter().skip(1)) {
        let path = reachable.iter().fold(root.to_owned(), |path, part| path.join(part)).with_extension("rs");
        let text = std::fs::read_to_string(path).unwrap_or_default();
        if reachable.last() != Some(above) || !text.contains(&format!("pub mod {below};")) {
            break;
        }
        reachable.push(below.clone());
    }
    reachable
}

fn table(found: &BTreeMap<String, BTreeSet<String>>) -> String {
    let mut table = String::from("| Akka | Cairn |\n| --- | --- |\n");
    for (term, here) in found {
        let links: Vec<_> = here.iter().map(|path| format!("[`{}`](crate::{path})", short(path))).collect();
        table += &format!("| `{}` | {} |\n", term.replace('|', "\\|"), links.join(", "));
    }
    table += "\nAkka members without a direct equivalent:\n\n| Akka | Alternative |\n| --- | --- |\n";
    for (term, instead) in absent() {
        table += &format!("| `{term}` | {instead} |\n");
    }
    table
}

/// Strips the module prefix from a path.
fn short(path: &str) -> String {
    let parts: Vec<_> = path.split("::").collect();
    let from = parts.iter().position(|part| part.starts_with(char::is_uppercase)).unwrap_or(parts.len() - 1);
    parts[from..].join("::")
}

#[test]
fn table_matches_the_doc_comments() {
    let (path, table) = (source().join("akka.md"), table(&found()));
    if std::env::var_os("UPDATE_TABLE").is_some() {
        std::fs::write(&path, &table).expect("akka.md is writable");
    }
    let written = std::fs::read_to_string(&path).expect("akka.md is readable");
    assert!(written == table, "src/akka.md is not up to date: run this test with UPDATE_TABLE=1");
}

#[test]
fn every_akka_member_is_covered() {
    let found = found();
    let absent = absent();
    // A term may have a type prefix or an argument list. A type also matches if one of its members does.
    let is_covered = |wanted: &str| {
        let parts =
            |term: &str| term == wanted || term.ends_with(&format!(".{wanted}")) || term.starts_with(&format!("{wanted}."));
        found.keys().any(|term| parts(term) || parts(term.split('(').next().unwrap_or(term)))
    };
    let lists = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/akka_members");
    let mut missing = BTreeMap::new();
    let mut listed = 0;
    for list in std::fs::read_dir(lists).expect("the directory exists") {
        let path = list.expect("the entry is readable").path();
        let text = std::fs::read_to_string(&path).expect("the list is readable");
        listed += members(&text).count();
        let of_list: Vec<_> = members(&text).filter(|wanted| !is_covered(wanted) && !absent.contains_key(wanted)).collect();
        if !of_list.is_empty() {
            missing.insert(path.file_name().expect("a file").to_string_lossy().into_owned(), format!("{of_list:?}"));
        }
    }
    assert!(listed > 250, "only {listed} members are listed");
    assert!(missing.is_empty(), "these Akka members have neither an annotation nor an entry in ABSENT: {missing:#?}");
    let both: Vec<_> = absent.keys().filter(|absent| found.contains_key(**absent)).collect();
    assert!(both.is_empty(), "listed in ABSENT but also annotated: {both:?}");
}

#[test]
fn akka_column_contains_only_akka_names() {
    let found = found();
    let ours: Vec<_> = ["MemoryCairn", "Entities", "FaultyStore", "Versioned", "ReplayFilterSettings"]
        .into_iter()
        .filter(|ours| found.contains_key(*ours))
        .collect();
    assert!(ours.is_empty(), "Cairn names in the Akka column: {ours:?}");
    let odd: Vec<_> = found.keys().filter(|term| term.contains("cairn") || term.contains("::") || term.contains("...")).collect();
    assert!(odd.is_empty(), "not Akka members: {odd:?}");
}
