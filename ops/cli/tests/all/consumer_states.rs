//! Consumer groups with failing events, hanging members and pauses, and what the command line and the console say about them.

use std::io::Write;
use std::net::TcpStream;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::consumers::{Setup, assert_fails, exit_code, payloads};
use crate::support::{DEADLINE, read_to_end, send, wait_for};

/// Rejects a batch with the word `poison`, and appends any other to the file `out`.
const PICKY: [&str; 3] =
    ["sh", "-c", r#"b=$(cat); case $b in *poison*) echo no good >&2; exit 1;; esac; printf '%s\n' "$b" >> out"#];

/// Gives each id one event.
fn import(setup: &Setup, ids: impl Iterator<Item = String>) {
    let lines = String::from_iter(ids.map(|id| format!("{}\n", json!({"persistence_id": id, "sequence_number": 1, "event": 0}))));
    setup.cluster.run_with_input(&["journal", "import", "-"], lines.as_bytes()).ok();
}

fn wait_for_events(setup: &Setup, events: usize) {
    wait_for(&format!("{events} events have arrived"), || (setup.read("out").matches('\n').count() >= events).then_some(()));
}

/// The text of the group's page in the console.
fn console_page(setup: &Setup) -> String {
    let layout = setup.cluster.layout();
    let address = layout["nodes"][0]["http_address"].as_str().unwrap();
    let get = |path: &str, cookie: &str| {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        write!(stream, "GET {path} HTTP/1.0\r\nhost: {address}\r\ncookie: {cookie}\r\n\r\n").unwrap();
        read_to_end(stream)
    };
    let key = std::fs::read_to_string(setup.cluster.data_dir(1).join("console-key")).unwrap();
    let signed_in = get(&format!("/?key={}", key.trim()), "");
    let cookie = signed_in.lines().find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next()).unwrap();
    get("/consumers?group=g", cookie).replace("&#39;", "'").replace("&#34;", "\"")
}

/// Checks that `show` advises these commands, and that the console gives the same advice.
#[track_caller]
fn assert_advice(setup: &Setup, commands: &[&str]) {
    let (shown, page) = (setup.consumer(&["show", "g"]).ok(), console_page(setup));
    let advice = Vec::from_iter(shown.split("\n\n").filter_map(|paragraph| paragraph.trim_end().split_once(":\n  cairn ")));
    assert_eq!(Vec::from_iter(advice.iter().map(|(_, command)| *command)), commands, "{shown}");
    assert_eq!(page.matches("hint advice").count(), advice.len(), "{page}");
    for (why, command) in advice {
        assert!(page.contains(&format!("<bdi>{why}:</bdi> <code>cairn {command}</code>")), "{why}: {page}");
    }
}

#[test]
fn events_of_other_ids_arrive_while_one_id_in_a_hundred_fails() {
    let setup = Setup::new(&[]);
    import(&setup, (0..3_000).map(|id| format!("{}|{id}", if id % 100 == 0 { "poison" } else { "good" })));
    let _member = setup.spawn(&PICKY);
    wait_for_events(&setup, 2_970);
    let arrived = payloads(&setup.read("out"));
    assert!(arrived.len() == 2_970 && setup.read("out").lines().count() == 2_970, "each arrives once");

    let is_named = |blocked: &Value| blocked["persistence_id"].as_str().unwrap().starts_with("poison|");
    wait_for("each failing id is named, and no other", || {
        let group = setup.show();
        let blocked = Vec::from_iter(["parked", "failing"].into_iter().flat_map(|list| group[list].as_array().unwrap()));
        assert!(blocked.iter().copied().all(is_named), "{group}");
        (blocked.len() == 30).then_some(())
    });
}

#[test]
fn hanging_member_is_blamed_and_no_id() {
    let setup = Setup::new(&["--ack-timeout", "2s", "--attempts", "1"]);
    // It ends with the directory at the latest.
    let _hanging = setup.spawn_as("hanging", "hanging.log", &["sh", "-c", "while [ -e hanging.log ]; do sleep 0.2; done"]);
    let _working = setup.spawn(&PICKY);
    wait_for("both have joined", || (setup.show()["members"].as_array()?.len() == 2).then_some(()));
    let mut events = 0;
    let shown = wait_for("the member is blamed after it has joined again twice", || {
        import(&setup, (events..events + 10).map(|id| format!("good|{id}")));
        events += 10;
        let group = setup.show();
        assert_eq!(group["parked"], json!([]));
        let hanging = group["members"].as_array()?.iter().find(|member| member["name"] == "hanging")?;
        (hanging["failed_batches"].as_u64()? >= 2).then_some(())?;
        Some(setup.consumer(&["show", "g"]).ok()).filter(|shown| shown.contains(r#"Member "hanging" fails or hangs"#))
    });
    assert!(!shown.contains("consumer skip"), "{shown}");
    wait_for_events(&setup, events);
    assert_eq!(setup.show()["parked"], json!([]));
}

#[test]
fn pipeline_that_ignores_sigterm_is_killed_as_a_whole() {
    let setup = Setup::new(&["--ack-timeout", "2s"]);
    setup.append("a", &["one"]);
    // The shell obeys SIGTERM. The end of its pipeline does not, and holds standard output open for as long as it lives.
    let script = "if [ -e hung ]; then cat; else cat | (trap '' TERM; touch hung; sleep 60; echo survived); fi";
    let out = setup.drain(&["--deadline", "60s"], script).ok();
    assert!(!out.contains("survived"), "{out}");
    assert_eq!(payloads(&out), ["a:one"]);
}

#[test]
fn console_gives_the_advice_of_show_for_a_group_that_backs_off_or_has_stopped() {
    let setup = Setup::new(&["--attempts", "1", "--parked-max", "1"]);
    assert_advice(&setup, &["consumer run g -- COMMAND"]);
    let _member = setup.spawn(&PICKY);
    setup.append("bad|1", &["poison"]);
    wait_for("the group backs off", || (setup.show()["state"] == "backing off").then_some(()));
    assert_advice(&setup, &["consumer skip --number 1 g 'bad|1'"]);
    assert!(console_page(&setup).contains(">Backing off<"));

    let succeed_until = |what: &str, is_reached: fn(Value) -> bool| {
        wait_for(what, || {
            setup.append("good", &["fine"]);
            is_reached(setup.show()).then_some(())
        });
    };
    succeed_until("the id is parked", |group| group["parked"] != json!([]));
    setup.append("bad|2", &["poison"]);
    succeed_until("the group stops", |group| group["state"] == "stopped");
    assert_advice(&setup, &["consumer retry g", "consumer skip --number 1 g 'bad|1'"]);
    assert!(console_page(&setup).contains(">Stopped<"));
}

#[test]
fn paused_group_delivers_nothing_and_says_so_everywhere() {
    const NOTICE: &str = "An operator has paused the group. To resume it: `cairn consumer resume g`";
    let setup = Setup::new(&[]);
    let member = setup.spawn(&PICKY);
    setup.append("a", &["before"]);
    wait_for("the event is acknowledged", || (setup.show()["members"][0]["acknowledged_events"] == 1).then_some(()));
    assert!(setup.consumer(&["pause", "g"]).ok().contains("cairn consumer resume g"));
    assert_eq!(setup.consumer(&["pause", "g", "-o", "json"]).json(), json!({"name": "g", "paused": true}));
    setup.wait_for_text("errors", NOTICE);

    setup.append("a", &["during"]);
    let group = wait_for("the event is in the lag", || Some(setup.show()).filter(|group| group["lag_events"] == 1));
    assert!(group["state"] == "paused" && group["paused_by"] == "operator" && group["members"][0]["name"] == "worker", "{group}");
    assert!(setup.consumer(&["ls"]).ok().contains("paused"));
    assert_advice(&setup, &["consumer resume g"]);
    assert!(console_page(&setup).contains(">Paused<"));
    assert_fails(setup.drain(&[], "cat >> out"), 1, NOTICE);

    // The pause outlasts the coordinator, and a member that joins meanwhile is notified.
    setup.consumer(&["set", "g", "--attempts", "2"]).ok();
    let late = setup.spawn_as("late", "late.log", &PICKY);
    setup.wait_for_text("late.log", NOTICE);
    send(&late.0, Signal::TERM);
    assert_eq!(exit_code(late), Some(0));
    assert_eq!(payloads(&setup.read("out")), ["a:before"]);

    setup.consumer(&["resume", "g"]).ok();
    setup.wait_for_text("errors", "the group is resumed");
    setup.wait_for_text("out", "during");
    send(&member.0, Signal::TERM);
    assert_eq!(exit_code(member), Some(0));
    assert_eq!(payloads(&setup.read("out")), ["a:before,during"]);
    assert!(setup.show()["paused_by"].is_null());
}
