//! The same work on Cairn and on what a user would pick instead.

mod arguments;
mod json;

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail, ensure};
use arguments::Arguments;
use cairn_bench_peers::systems::{OURS, SystemName};
use cairn_bench_peers::{
    Measure, Observer, Point, RealDisk, Report, Sample, figures_markdown, figures_text, number, replace_figures,
};
use clap::Parser;
use json::Json;

/// How the variables begin in which cargo tells a program that it runs of its package.
const PACKAGE_VARIABLES: [&str; 3] = ["CARGO_MANIFEST_", "CARGO_PKG_", "OUT_DIR"];

fn main() -> ExitCode {
    match start(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cairn-bench-peers: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn start(arguments: &Arguments) -> Result<()> {
    // Before the first figure: a run takes minutes.
    arguments.document.as_deref().map(|page| write_page(page, None)).transpose()?;
    let json = arguments.json.as_deref().map(Json::open).transpose()?;
    if let Some(plots) = &arguments.plots {
        fs::create_dir_all(plots).with_context(|| format!("make {}", plots.display()))?;
    }
    if let Some(from) = &arguments.from {
        let kept = fs::read(from).with_context(|| format!("read {}", from.display()))?;
        return tell(arguments, &serde_json::from_slice(&kept).with_context(|| format!("read {}", from.display()))?, None);
    }
    let disk = RealDisk::find(arguments.dir.as_deref())?;
    let cairn = match &arguments.cairn {
        None if arguments.systems().contains(&SystemName::Cairn) => build_cairn()?,
        given => given.clone(),
    };
    let dir = tempfile::Builder::new().prefix("cairn-peers-").tempdir_in(disk.path()).context("make a folder for the data")?;
    // PostgreSQL runs as another user if we are root, who must be able to enter, but not to look around.
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o711)).context("open the folder for the data")?;
    let mut builder = match arguments.client_threads {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    if arguments.client_threads > 1 {
        builder.worker_threads(arguments.client_threads.into());
    }
    let runtime = builder.enable_all().build().context("start the runtime")?;
    let telling = Telling { json };
    let report = runtime.block_on(until_signal(arguments, &telling, cairn, dir.path()));
    // Tasks hold servers: they end before their folder goes.
    drop(runtime);
    dir.close().context("remove the data")?;
    tell(arguments, &report?, telling.json)
}

async fn until_signal(arguments: &Arguments, telling: &Telling<'_>, cairn: Option<PathBuf>, dir: &Path) -> Result<Report> {
    let contenders: Vec<_> = arguments.systems().into_iter().map(|name| name.contender(cairn.clone())).collect();
    let plan = arguments.plan();
    tokio::select! {
        biased;
        // The servers are in groups of their own, which no signal to this one ends.
        asked = cairn_bench::asked_to_stop() => {
            asked.context("listen to signals")?;
            bail!("interrupted; every server was stopped")
        }
        report = cairn_bench_peers::run(&contenders, &plan, dir, telling) => report,
    }
}

/// Puts figures into a page; without figures only finds out whether that can be done.
fn write_page(path: &Path, figures: Option<&str>) -> Result<()> {
    let page = fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    let written = replace_figures(&page, figures.unwrap_or_default()).with_context(|| path.display().to_string())?;
    match figures {
        Some(_) => fs::write(path, written).with_context(|| format!("write {}", path.display())),
        None => Ok(()),
    }
}

fn tell(arguments: &Arguments, report: &Report, json: Option<Json<'_>>) -> Result<()> {
    if !matches!(json, Some(Json::StandardOutput)) {
        println!("{}", figures_text(report, OURS));
    }
    json.map(|json| json.finish(report)).transpose()?;
    if let Some(plots) = &arguments.plots {
        for (name, svg) in cairn_bench_peers::draw(report, OURS)? {
            let path = plots.join(name);
            fs::write(&path, svg).with_context(|| format!("write {}", path.display()))?;
        }
    }
    if let Some(page) = &arguments.document {
        write_page(page, Some(&figures_markdown(report, OURS)))?;
    }
    let failed = report.points.iter().flat_map(|point| &point.contenders).any(|samples| samples.failed.is_some());
    ensure!(!failed, "not everything could be measured");
    Ok(())
}

/// Under cargo, Cairn's binary of the same profile is brought up to date: figures of yesterday's code would mislead.
fn build_cairn() -> Result<Option<PathBuf>> {
    let Some(cargo) = std::env::var_os("CARGO") else { return Ok(None) };
    let mut command = as_from_a_shell(cargo, std::env::vars_os().map(|(name, _)| name));
    command.args(["build", "--quiet", "--package", "cairn", "--bin", "cairn"]);
    if !cfg!(debug_assertions) {
        command.arg("--release");
    }
    ensure!(command.status().context("run cargo")?.success(), "Cairn's binary could not be built");
    Ok(None)
}

/// Cargo without those of these variables that are of this package. The build script of `ring` watches them: it would run again after each
/// build from a shell, and the other way round, and the node would be compiled and linked anew.
fn as_from_a_shell(cargo: OsString, variables: impl Iterator<Item = OsString>) -> Command {
    let mut command = Command::new(cargo);
    for name in variables.filter(|name| PACKAGE_VARIABLES.iter().any(|prefix| name.to_string_lossy().starts_with(*prefix))) {
        command.env_remove(name);
    }
    command
}

/// Tells on standard error how it goes: a run takes minutes.
struct Telling<'a> {
    json: Option<Json<'a>>,
}

impl Observer for Telling<'_> {
    fn skipped(&self, title: &str, reason: &str) {
        eprintln!("{title}: skipped, {reason}");
    }

    fn turn(&self, title: &str, round: usize, rounds: usize) {
        eprintln!("[{}/{rounds}] {title}", round + 1);
    }

    fn measured(&self, point: Point, sample: &Sample) {
        let measure = Measure::headline(point);
        let told = |measure: Measure| measure.of(sample).map(|figure| format!("{} {}", number(figure), measure.title));
        let told: Vec<_> = [measure, Measure::P50, Measure::P99, Measure::OTHERS].into_iter().filter_map(told).collect();
        eprintln!("      {point}: {}", told.join(", "));
    }

    fn failed(&self, point: Option<Point>, error: &anyhow::Error) {
        let what = if point.is_some() { "failed" } else { "failed as a whole" };
        eprintln!("      {what}: {error:#}");
    }

    fn round_ended(&self, report: &Report) {
        let Some(json) = &self.json else { return };
        match json.keep_rounds(report) {
            Ok(Some(path)) => {
                eprintln!("round {} is kept: `--from {}` tells of it and those before", report.rounds, path.display())
            }
            Ok(None) => {}
            // The run goes on, and tries again at its end.
            Err(error) => eprintln!("round {} is not kept: {error:#}", report.rounds),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    /// Two rounds, and what is left to be done with their report.
    async fn two_rounds<'a>(json: &'a Path, dir: &Path) -> (Report, Json<'a>) {
        let plan = Arguments::parse_from(["peers", "--rounds", "2"]).plan();
        let telling = Telling { json: Some(Json::open(json).expect("it can be written")) };
        let report = cairn_bench_peers::run(&[], &plan, dir, &telling).await.expect("nobody takes part");
        (report, telling.json.expect("it was given"))
    }

    fn rounds_in(json: &Path) -> usize {
        serde_json::from_slice::<Report>(&fs::read(json).expect("it is there")).expect("it is one report").rounds
    }

    #[tokio::test]
    async fn the_file_behind_a_link_holds_the_last_round_that_has_ended_and_is_as_private_as_before() {
        let dir = tempfile::tempdir().expect("a folder");
        let (file, link) = (dir.path().join("run.json"), dir.path().join("latest.json"));
        fs::write(&file, "").and_then(|()| fs::set_permissions(&file, fs::Permissions::from_mode(0o640))).expect("it is ours");
        std::os::unix::fs::symlink(&file, &link).expect("the folder is ours");
        let (report, json) = two_rounds(&link, dir.path()).await;
        assert_eq!(file.metadata().expect("it is there").permissions().mode() & 0o777, 0o640);
        assert_eq!((rounds_in(&file), fs::read_dir(dir.path()).expect("the folder").count()), (2, 2));
        fs::remove_file(&file).expect("it is ours");
        json.finish(&report).expect("nothing is left to do");
        assert!(!file.exists(), "it is not written twice");
    }

    #[tokio::test]
    async fn what_cannot_be_replaced_gets_no_round_before_the_end_and_then_one_document() {
        let (dir, output) = (tempfile::tempdir().expect("a folder"), tempfile::NamedTempFile::new().expect("a file"));
        let descriptor = PathBuf::from(format!("/dev/fd/{}", output.as_raw_fd()));
        let (report, json) = two_rounds(&descriptor, dir.path()).await;
        assert_eq!(fs::read(output.path()).expect("it is there"), b"");
        json.finish(&report).expect("there is room");
        assert_eq!(rounds_in(output.path()), 2);
    }

    #[test]
    fn cairn_is_built_with_the_variables_of_the_user_and_without_those_of_this_package() {
        let variables = ["CARGO_HOME", "CARGO_MANIFEST_DIR", "CARGO_PKG_NAME", "CARGO_TARGET_DIR", "OUT_DIR"];
        let command = as_from_a_shell("cargo".into(), variables.into_iter().map(OsString::from));
        let removed: Vec<_> =
            command.get_envs().filter(|(_, value)| value.is_none()).filter_map(|(name, _)| name.to_str()).collect();
        assert_eq!(removed, ["CARGO_MANIFEST_DIR", "CARGO_PKG_NAME", "OUT_DIR"]);
    }
}
