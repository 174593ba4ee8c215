//! Command-line entry point of the comparison benchmark.

mod arguments;
mod json;

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail, ensure};
use arguments::Arguments;
use cairn_bench_peers::systems::{OURS, SystemName, built_binary, main_target_dir, main_workspace};
use cairn_bench_peers::{
    Measure, Observer, Point, RealDisk, Report, Sample, figures_markdown, figures_text, number, pairs_text, replace_figures,
};
use clap::Parser;
use json::Json;

/// The allocator of `cairn bench` too. Every system's client shares the machine with its servers, and glibc's takes more of it.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Prefixes of the package variables that cargo sets for a program that it runs.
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
    // Validate the outputs first, because a run takes minutes.
    arguments.document.as_deref().map(|page| write_page(page, None)).transpose()?;
    let json = arguments.json.as_deref().map(Json::open).transpose()?;
    if let Some(plots) = &arguments.plots {
        fs::create_dir_all(plots).with_context(|| format!("create {}", plots.display()))?;
    }
    if let Some(from) = &arguments.from {
        let saved = fs::read(from).with_context(|| format!("read {}", from.display()))?;
        return print_report(
            arguments,
            &serde_json::from_slice(&saved).with_context(|| format!("read {}", from.display()))?,
            None,
        );
    }
    let disk = RealDisk::find(arguments.dir.as_deref())?;
    let cairn = match &arguments.cairn {
        None if arguments.systems().contains(&SystemName::Cairn) => build_cairn()?,
        given => given.clone(),
    };
    let dir = tempfile::Builder::new().prefix("cairn-peers-").tempdir_in(disk.path()).context("create the data directory")?;
    // Under root, PostgreSQL runs as another user, who needs to traverse this directory but not list it.
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o711)).context("set permissions on the data directory")?;
    let mut builder = match arguments.client_threads {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    if arguments.client_threads > 1 {
        builder.worker_threads(arguments.client_threads.into());
    }
    let runtime = builder.enable_all().build().context("start the runtime")?;
    let progress = Progress { json };
    let report = runtime.block_on(until_signal(arguments, &progress, cairn, dir.path()));
    // Tasks own the servers, which must exit before their directory is removed.
    drop(runtime);
    dir.close().context("remove the data")?;
    print_report(arguments, &report?, progress.json)
}

async fn until_signal(arguments: &Arguments, progress: &Progress<'_>, cairn: Option<PathBuf>, dir: &Path) -> Result<Report> {
    let contenders = arguments.contenders(cairn.as_ref())?;
    let plan = arguments.plan();
    tokio::select! {
        biased;
        // The servers have their own process groups, so signals to this group do not reach them.
        received = cairn_bench::shutdown_signal() => {
            received.context("listen to signals")?;
            bail!("interrupted; every server was stopped")
        }
        report = cairn_bench_peers::run(&contenders, &plan, dir, progress) => report,
    }
}

/// Writes `figures` into a page. With `None`, only checks that the page has its markers.
fn write_page(path: &Path, figures: Option<&str>) -> Result<()> {
    let page = fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    let written = replace_figures(&page, figures.unwrap_or_default()).with_context(|| path.display().to_string())?;
    match figures {
        Some(_) => fs::write(path, written).with_context(|| format!("write {}", path.display())),
        None => Ok(()),
    }
}

fn print_report(arguments: &Arguments, report: &Report, json: Option<Json<'_>>) -> Result<()> {
    if !matches!(json, Some(Json::StandardOutput)) {
        println!("{}", figures_text(report, OURS));
        if let Some(pairs) = pairs_text(report) {
            println!("\n{pairs}");
        }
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
    ensure!(!failed, "some points failed");
    Ok(())
}

/// Under cargo, rebuilds the cairn binary so that stale code is never measured, and returns its path.
fn build_cairn() -> Result<Option<PathBuf>> {
    let Some(cargo) = std::env::var_os("CARGO") else { return Ok(None) };
    let mut command = without_package_variables(cargo, std::env::vars_os().map(|(name, _)| name));
    command.args(["build", "--quiet", "--package", "cairn", "--bin", "cairn", "--manifest-path"]);
    command.arg(main_workspace().join("Cargo.toml")).arg("--target-dir").arg(main_target_dir());
    if !cfg!(debug_assertions) {
        command.args(["--profile", "dist"]);
    }
    ensure!(command.status().context("run cargo")?.success(), "failed to build the cairn binary");
    Ok(Some(built_binary()))
}

/// A cargo command without this package's variables. The build script of `ring` watches them, so alternating with builds from a
/// shell would recompile and relink the node each time.
fn without_package_variables(cargo: OsString, variables: impl Iterator<Item = OsString>) -> Command {
    let mut command = Command::new(cargo);
    for name in variables.filter(|name| PACKAGE_VARIABLES.iter().any(|prefix| name.to_string_lossy().starts_with(*prefix))) {
        command.env_remove(name);
    }
    command
}

/// Reports progress on standard error.
struct Progress<'a> {
    json: Option<Json<'a>>,
}

impl Observer for Progress<'_> {
    fn skipped(&self, title: &str, reason: &str) {
        eprintln!("{title}: skipped, {reason}");
    }

    fn trial_started(&self, title: &str, round: usize, rounds: usize) {
        eprintln!("[{}/{rounds}] {title}", round + 1);
    }

    fn measured(&self, point: Point, sample: &Sample) {
        let measure = Measure::headline(point);
        let describe = |measure: Measure| measure.of(sample).map(|figure| format!("{} {}", number(figure), measure.title));
        let others = [Measure::COLD_READS, Measure::P50, Measure::P99, Measure::WRITTEN, Measure::FETCHED, Measure::OTHERS];
        let parts: Vec<_> = std::iter::once(measure)
            .chain(others.into_iter().filter(|other| other.title != measure.title))
            .filter_map(describe)
            .collect();
        eprintln!("      {point}: {}", parts.join(", "));
    }

    fn failed(&self, point: Option<Point>, error: &anyhow::Error) {
        let what = if point.is_some() { "failed" } else { "all points failed" };
        eprintln!("      {what}: {error:#}");
    }

    fn round_ended(&self, report: &Report) {
        let Some(json) = &self.json else { return };
        match json.save_rounds(report) {
            Ok(Some(path)) => {
                eprintln!("saved round {}; `--from {}` reports the rounds so far", report.rounds, path.display())
            }
            Ok(None) => {}
            // Continue; the report is written again at the end.
            Err(error) => eprintln!("failed to save round {}: {error:#}", report.rounds),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    /// Runs two empty rounds and returns the report and its JSON destination.
    async fn two_rounds<'a>(json: &'a Path, dir: &Path) -> (Report, Json<'a>) {
        let plan = Arguments::parse_from(["peers", "--rounds", "2"]).plan();
        let progress = Progress { json: Some(Json::open(json).expect("the path is writable")) };
        let report = cairn_bench_peers::run(&[], &plan, dir, &progress).await.expect("an empty run succeeds");
        (report, progress.json.expect("set above"))
    }

    fn rounds_in(json: &Path) -> usize {
        serde_json::from_slice::<Report>(&fs::read(json).expect("the file exists")).expect("the file holds one report").rounds
    }

    #[tokio::test]
    async fn symlink_target_gets_the_last_round() {
        let dir = tempfile::tempdir().expect("a folder");
        let (file, link) = (dir.path().join("run.json"), dir.path().join("latest.json"));
        fs::write(&file, "").expect("create the file");
        std::os::unix::fs::symlink(&file, &link).expect("create the symlink");
        let (report, json) = two_rounds(&link, dir.path()).await;
        assert_eq!((rounds_in(&file), fs::read_dir(dir.path()).expect("the folder").count()), (2, 2));
        fs::remove_file(&file).expect("remove the file");
        json.finish(&report).expect("nothing is left to do");
        assert!(!file.exists(), "the report is not written twice");
    }

    #[tokio::test]
    async fn irreplaceable_destination_gets_one_document_at_the_end() {
        let (dir, output) = (tempfile::tempdir().expect("a folder"), tempfile::NamedTempFile::new().expect("a file"));
        let descriptor = PathBuf::from(format!("/dev/fd/{}", output.as_raw_fd()));
        let (report, json) = two_rounds(&descriptor, dir.path()).await;
        assert_eq!(fs::read(output.path()).expect("the file exists"), b"");
        json.finish(&report).expect("write the report");
        assert_eq!(rounds_in(output.path()), 2);
    }

    #[test]
    fn build_removes_only_package_variables() {
        let variables = ["CARGO_HOME", "CARGO_MANIFEST_DIR", "CARGO_PKG_NAME", "CARGO_TARGET_DIR", "OUT_DIR"];
        let command = without_package_variables("cargo".into(), variables.into_iter().map(OsString::from));
        let removed: Vec<_> =
            command.get_envs().filter(|(_, value)| value.is_none()).filter_map(|(name, _)| name.to_str()).collect();
        assert_eq!(removed, ["CARGO_MANIFEST_DIR", "CARGO_PKG_NAME", "OUT_DIR"]);
    }
}
