//! `cairn backup`: writes, lists and verifies archives. The work is done by `cairn-backup`.

mod agent;
mod diff;
pub(crate) mod feed;
mod list;
mod location;
mod metrics;
mod scratch;
mod verify;

use std::time::Duration;

use anyhow::{Context, bail};
use cairn_backup::{Archive, Error, RestorePoint, Target, TargetOptions};
use cairn_machine::Timestamp;
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::exit::ExitError;
use crate::global_options::GlobalOptions;
use crate::process::signals;
use crate::text::times::Period;
use crate::text::times::time;
use crate::text::values;

/// Footer of the help of each subcommand.
const URL_HELP: &str = "\
URL is a directory, file:///PATH or s3://BUCKET/PREFIX. For S3, set
AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, and AWS_REGION or AWS_ENDPOINT_URL.";

/// Subcommands of `cairn backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Take a full backup of a running cluster.
    #[command(after_help = URL_HELP)]
    Create(agent::CreateArguments),
    /// Back up continuously until Ctrl-C.
    #[command(after_help = URL_HELP)]
    Run(agent::RunArguments),
    /// List an archive's restore points.
    #[command(after_help = URL_HELP)]
    Ls(list::ListArguments),
    /// Check an archive for damage.
    #[command(after_help = URL_HELP)]
    Verify(verify::VerifyArguments),
    /// List the journals that a restore sets back.
    #[command(after_help = URL_HELP)]
    Diff(diff::DiffArguments),
}

/// The archive to write to.
#[derive(Debug, Args)]
pub struct Destination {
    /// The archive, created if the URL is new.
    #[arg(long, value_name = "URL")]
    to: String,
    /// Get S3 credentials from a metadata service.
    #[arg(long)]
    instance_credentials: bool,
}

/// The archive to read from.
#[derive(Debug, Args)]
pub struct Origin {
    /// The archive.
    #[arg(long, value_name = "URL")]
    pub from: String,
    /// Get S3 credentials from a metadata service.
    #[arg(long)]
    pub instance_credentials: bool,
}

/// Runs `cairn backup`.
///
/// # Errors
/// If the cluster or the store fails, or the archive is corrupt or belongs to another cluster.
pub async fn run(command: &BackupCommand, options: &GlobalOptions) -> anyhow::Result<()> {
    match command {
        BackupCommand::Create(arguments) => agent::create(arguments, options).await.with_context(|| arguments.destination.name()),
        BackupCommand::Run(arguments) => agent::run(arguments, options).await.with_context(|| arguments.destination.name()),
        BackupCommand::Ls(arguments) => list::run(arguments, options).await.with_context(|| arguments.origin.name()),
        // A signal must remove the scratch directory.
        BackupCommand::Verify(arguments) => {
            signals::interruptible(verify::run(arguments, options)).await.with_context(|| arguments.origin.name())
        }
        BackupCommand::Diff(arguments) => signals::interruptible(diff::run(arguments, options)).await,
    }
}

impl Destination {
    fn name(&self) -> String {
        format!("back up to {}", without_password(&self.to))
    }
}

impl Origin {
    /// The context of errors.
    pub fn name(&self) -> String {
        format!("archive {}", without_password(&self.from))
    }

    /// Opens the archive. `deadline` limits the retries of each request.
    ///
    /// # Errors
    /// If the URL is invalid, or there is no intact archive.
    pub async fn open(&self, deadline: Duration) -> anyhow::Result<Archive> {
        Ok(Archive::open(target(&self.from)?.open(&target_options(self.instance_credentials, deadline))?).await?)
    }
}

/// Hides the credentials in a URL such as `s3://KEY:SECRET@bucket`, which other tools accept.
fn without_password(url: &str) -> String {
    let hidden = url.split_once("://").and_then(|(scheme, rest)| {
        let (user, location) = rest.rsplit_once('@')?;
        user.split('/').next()?.contains(':').then(|| format!("{scheme}://(hidden)@{location}"))
    });
    hidden.unwrap_or_else(|| url.to_owned())
}

fn target(url: &str) -> anyhow::Result<Target> {
    Ok(match Target::parse(url)? {
        Target::Directory(path) if !path.exists() => Target::Directory(values::in_home(&path).map_err(ExitError::input)?),
        target => target,
    })
}

fn target_options(instance_credentials: bool, deadline: Duration) -> TargetOptions {
    let mut options = TargetOptions::default();
    let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| name.into_string().ok().zip(value.into_string().ok());
    options.variables = std::env::vars_os().filter_map(text).collect();
    (options.instance_credentials, options.deadline) = (instance_credentials, deadline);
    options
}

/// The last restore point at or before the end of `at`, or else the newest.
///
/// # Errors
/// If there is none, `at` is in the future, or the archive is corrupt.
pub async fn point_at(archive: &Archive, at: Option<Period>) -> anyhow::Result<RestorePoint> {
    let timestamp = |milliseconds: i64| Timestamp(milliseconds.saturating_mul(1_000));
    if let Some(start) = at.filter(|at| at.is_future()).map(|at| timestamp(at.first)) {
        // This machine's clock may be behind the archive's.
        let newest = archive.point_at(None).await?.time;
        if start > newest {
            let (start, newest) = (time(start), time(newest));
            bail!(ExitError::input(format!(
                "--at {start} is in the future; check its unit and offset, or omit it to restore the newest point, at {newest}"
            )));
        }
    }
    let at = at.map(|at| timestamp(at.last));
    match (archive.point_at(at).await, at) {
        (Err(error @ Error::TooEarly { oldest }), Some(at)) => {
            Err(error).context(format!("--at {} is before {}", time(at), time(oldest)))
        }
        (point, _) => Ok(point?),
    }
}

/// A restore point, as the commands print it.
#[derive(Serialize)]
struct PointView {
    point: u64,
    /// RFC 3339 in UTC. `--at` with this time selects the point.
    time: String,
    /// The last log index of each shard.
    indexes: Vec<u64>,
    /// In `ls`, an object whose loss makes the point unusable.
    #[serde(skip_serializing_if = "Option::is_none")]
    missing: Option<String>,
}

impl From<&RestorePoint> for PointView {
    fn from(point: &RestorePoint) -> Self {
        let indexes = point.shards.iter().map(|shard| shard.index).collect();
        Self { point: point.number, time: time(point.time), indexes, missing: None }
    }
}
