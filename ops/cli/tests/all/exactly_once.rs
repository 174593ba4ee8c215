//! The recipe in `ops/docs/exactly-once.md`, against a real PostgreSQL. The tests are skipped where none is installed.

use std::fs::{File, Permissions};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::migrate::{Sides, assert_fails};
use crate::support::{Cluster, RunResult, cairn, wait_for, without_settings};

const PAGE: &str = include_str!("../../../docs/exactly-once.md");
const ID: &str = "account|1";

/// The code block of the page that contains `text`.
fn block(text: &str) -> &'static str {
    let mut blocks = PAGE.split("```").skip(1).step_by(2).filter_map(|block| Some(block.split_once('\n')?.1));
    blocks.find(|block| block.contains(text)).unwrap_or_else(|| panic!("no block has {text}"))
}

fn line_of_page(subcommand: &str) -> &'static str {
    block("./apply.sh").lines().find(|line| line.starts_with(&format!("cairn consumer {subcommand}"))).unwrap()
}

struct Model(Sides);

impl Model {
    fn start() -> Option<Self> {
        let model = Self(Sides::start(block("CREATE TABLE inbox"), "2")?);
        for name in ["apply.sh", "repair.sh"] {
            let file = model.0.dir.path().join(name);
            std::fs::write(&file, block(&format!("# {name}:"))).unwrap();
            std::fs::set_permissions(file, Permissions::from_mode(0o755)).unwrap();
        }
        model.shell(line_of_page("create")).ok();
        Some(model)
    }

    fn command(&self, line: &str) -> Command {
        let Sides { cluster, programs, dir, .. } = &self.0;
        let binaries = Path::new(env!("CARGO_BIN_EXE_cairn")).parent().unwrap();
        let path = format!("{}:{}:{}", binaries.display(), programs.display(), std::env::var("PATH").unwrap());
        let mut shell = without_settings("sh");
        // The caller's variables could select another database.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("PG")) {
            shell.env_remove(name);
        }
        shell.args(["-c", line]).current_dir(dir).env("PATH", path).env("CAIRN_ENDPOINTS", &cluster.endpoints);
        shell.env("PGHOST", dir.path()).env("PGUSER", "postgres");
        shell
    }

    fn shell(&self, line: &str) -> RunResult {
        self.command(line).output().unwrap().into()
    }

    /// Each event of a test has a power of ten, so a balance shows how often each was applied.
    fn deposit(&self, id: &str, cents: u64) {
        self.0.cluster.run(&["journal", "append", id, &json!({"cents": cents, "memo": id}).to_string()]).ok();
    }

    fn consume(&self) -> RunResult {
        self.shell(&line_of_page("run").replace(" -- ", " --exit-when-idle -- "))
    }

    /// Runs a member until the group is idle, and checks the sum of the balances. Returns the epoch of the last batch.
    #[track_caller]
    fn assert_sum_after_consuming(&self, cents: u64) -> u64 {
        let ended = self.consume();
        assert!(ended.code == 0 && !ended.err.contains("failed") && !ended.err.contains("acknowledged 0"), "{ended:?}");
        assert_eq!(self.sum(), cents);
        self.0.sql("SELECT max(epoch) FROM balance").parse().unwrap()
    }

    fn sum(&self) -> u64 {
        self.0.sql("SELECT sum(cents) FROM balance").parse().unwrap()
    }

    /// Replaces the cluster by one from the archive, and returns what `restore` has printed.
    fn restore(&mut self, name: &str, point: &Value) -> String {
        let stopped = Cluster::not_started(&self.0.cluster.dir, &self.0.cluster.endpoints, 1);
        drop(std::mem::replace(&mut self.0.cluster, stopped));
        // The node of `cairn dev` exits a moment after it.
        wait_for("the old node is gone", || TcpStream::connect(&self.0.cluster.endpoints).is_err().then_some(()));
        let time = point["time"].as_str().unwrap();
        let report =
            self.shell(&format!("cairn restore --from archive --at {time} --config cluster/node-1.toml --data-dir {name}")).ok();
        let start = report.lines().find_map(|line| line.trim().strip_prefix("cairn node ")).unwrap();
        self.0.cluster.spawn_node(1, cairn().arg("node").args(start.split(' ')).current_dir(&self.0.dir));
        self.0.cluster.ready();
        report
    }
}

#[test]
fn repeats_have_no_effect_and_text_stays_text() {
    let Some(model) = Model::start() else { return };
    let ids =
        ["account|'); DROP TABLE inbox; --", "account|\"a\",\\n\\", "account|\n\\.\n\r\t\u{1}\u{2}", "account|$(größe) :epoch"];
    for (id, cents) in ids.into_iter().zip([1, 10, 100, 1_000]) {
        model.deposit(id, cents);
    }
    let first_epoch = model.assert_sum_after_consuming(1_111);
    let stored = model.0.sql("SELECT json_agg(json_build_array(persistence_id, memo) ORDER BY cents) FROM inbox");
    assert_eq!(serde_json::from_str::<Value>(&stored).unwrap(), json!(ids.map(|id| [id, id])));

    model.deposit(ids[0], 10_000);
    model.shell("cairn consumer seek balances --to beginning").ok();
    let second_epoch = model.assert_sum_after_consuming(11_111);
    model.shell("cairn consumer rm balances").ok();
    model.shell(line_of_page("create")).ok();
    let third_epoch = model.assert_sum_after_consuming(11_111);
    assert!(first_epoch < second_epoch && second_epoch < third_epoch, "{first_epoch} {second_epoch} {third_epoch}");

    // The batch of a stalled member fails as a whole, although its first event is of an id that no one has handled.
    model.deposit("account|!", 100_000);
    model.deposit(ids[0], 1_000_000);
    model.shell("cairn consumer run balances --exit-when-idle -- cat > batch").ok();
    let apply = |epoch: u64| {
        let mut apply = model.command("./apply.sh");
        apply.env("CAIRN_CONSUMER_EPOCH", epoch.to_string()).stdin(File::open(model.0.dir.path().join("batch")).unwrap());
        RunResult::from(apply.output().unwrap())
    };
    assert_fails(&apply(second_epoch), 1, "is stale");
    assert_eq!(model.sum(), 11_111);
    apply(third_epoch).ok();
    assert_eq!(model.sum(), 1_111_111);
}

#[test]
fn model_follows_two_restores_of_one_archive() {
    let Some(mut model) = Model::start() else { return };
    let back_up = |model: &Model| model.shell("cairn -o json backup create --to archive").json();
    model.deposit("account|deleted", 1);
    model.deposit(ID, 10);
    model.assert_sum_after_consuming(11);
    model.shell("cairn journal delete-to 'account|deleted' all --permanent").ok();
    let early = back_up(&model);
    model.deposit(ID, 100);
    let mut epoch = model.assert_sum_after_consuming(111);
    // Resuming stores the progress, so the group of the late point has passed the event.
    model.shell("cairn consumer resume balances").ok();
    let late = back_up(&model);

    // The first two write the numbers 2 and 3 at the same positions. The last brings the event of 100 back, and reuses the number 3.
    let mut generations = vec![0];
    for (name, point, new, sum) in [
        ("first", &early, [1_000, 10_000], 11_011),
        ("second", &early, [100_000, 0], 100_011),
        ("third", &late, [1_000_000, 0], 1_000_111),
    ] {
        let report = model.restore(name, point);
        assert!(report.contains("Every consumer group is paused, because its read models may hold events"), "{report}");
        assert_fails(&model.consume(), 1, "paused, because the cluster was restored");
        model.shell("./repair.sh").ok();
        assert_eq!(model.sum(), 11, "only the lost events are undone");
        assert_eq!(model.shell("cairn -o json consumer show balances").json()["paused_by"], "restore");

        new.into_iter().for_each(|cents| model.deposit(ID, cents));
        model.shell(report.lines().find(|line| line.contains("cairn consumer resume")).unwrap()).ok();
        let before = std::mem::replace(&mut epoch, model.assert_sum_after_consuming(sum));
        assert!(before < epoch, "{before} {epoch}");
        generations.push(model.0.sql("SELECT generation FROM inbox WHERE sequence_number = 3").parse::<i64>().unwrap());
    }
    assert!(generations.is_sorted_by(|earlier, later| earlier < later), "{generations:?}");
}

#[test]
fn undeleted_events_are_applied_once_after_the_command_that_undelete_prints() {
    let Some(model) = Model::start() else { return };
    model.shell("cairn consumer create others --prefix 'order|'").ok();
    model.deposit(ID, 1);
    model.assert_sum_after_consuming(1);
    model.deposit(ID, 10);
    model.deposit(ID, 100);
    model.0.cluster.run(&["journal", "delete-to", ID, "3"]).ok();
    model.deposit(ID, 1_000);
    model.assert_sum_after_consuming(1_001);

    let report = model.0.cluster.run(&["journal", "undelete", ID]).ok();
    assert!(report.contains("Consumer group balances may have passed") && !report.contains("others"), "{report}");
    model.shell(report.lines().find(|line| line.contains("cairn consumer redeliver")).unwrap()).ok();
    model.assert_sum_after_consuming(1_111);
}
