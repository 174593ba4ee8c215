//! `cairn consumer`: manages consumer groups, and runs a command as a member of one.

mod program;
mod run;
mod view;

use std::time::Duration;

use anyhow::{Context, bail};
use cairn_client::{Error, Group, GroupStart, NewGroup};
use cairn_machine::SequenceNumber;
use clap::{ArgGroup, Args, Subcommand, value_parser};
use serde_json::json;

use crate::client::cluster::connect;
use crate::commands::audit;
use crate::exit::{Exit, ExitError};
use crate::global_options::GlobalOptions;
use crate::output::eprint_line;
use crate::text::times::{self, Period};
use crate::text::values;
use view::GroupView;

/// Subcommands of `cairn consumer`.
#[derive(Debug, Subcommand)]
pub enum ConsumerCommand {
    /// Create a group, of all events or those that match.
    #[command(after_help = "START is `beginning`, `now`, or a time, date or age (15m).\n\
                            An event must match both filters. They cannot be changed later.")]
    Create(CreateArguments),
    /// Change a group's limits. It keeps its position.
    #[command(group = ArgGroup::new("limit").args(["ack_timeout", "attempts", "parked_max"]).required(true).multiple(true))]
    Set {
        /// Group name.
        name: String,
        #[command(flatten)]
        limits: Limits,
    },
    /// List groups, with their state and lag.
    Ls,
    /// Print a group's settings, members, and parked and failing ids.
    Show {
        /// Group name.
        name: String,
    },
    /// Join a group, and pipe each batch of events to a command.
    #[command(after_help = run::HELP)]
    Run(run::RunArguments),
    /// Move a group back or forward, and release its parked ids.
    #[command(after_help = "Moving back delivers events again. Moving forward passes events that were\n\
                            never delivered. The group's present position is lost.")]
    #[command(arg = audit::reason())]
    Seek {
        /// Group name.
        name: String,
        /// `beginning`, `now`, or a time, date or age (15m).
        #[arg(long, value_name = "START", value_parser = start)]
        to: GroupStart,
    },
    /// Deliver the events of parked ids again.
    Retry {
        /// Group name.
        name: String,
        /// Only this persistence id.
        persistence_id: Option<String>,
    },
    /// Pass the event at which an id is parked or failing.
    #[command(after_help = "The group never gets that event, which stays in its journal.\n\
                            After exit code 6, repeat the command with --number.")]
    #[command(arg = audit::reason())]
    Skip {
        /// Group name.
        name: String,
        /// Persistence id.
        persistence_id: String,
        /// Only if the event has this sequence number.
        #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..=SequenceNumber::MAX.0))]
        number: Option<u64>,
    },
    /// Deliver one id's events again, as after an undelete.
    #[command(arg = audit::reason())]
    Redeliver {
        /// Group name.
        name: String,
        /// Persistence id.
        persistence_id: String,
        /// Start with the atomic write that has this event.
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u64).range(1..=SequenceNumber::MAX.0))]
        from: u64,
    },
    /// Stop delivering. The members stay connected.
    #[command(after_help = "The members finish the batches that they have; `show` counts those.")]
    #[command(arg = audit::reason())]
    Pause {
        /// Group name.
        name: String,
    },
    /// Deliver again, after a pause or a restore.
    #[command(arg = audit::reason())]
    Resume {
        /// Group name.
        name: String,
    },
    /// Delete a group with its progress.
    #[command(after_help = "This cannot be undone. The group's members stop. No event is deleted.")]
    #[command(arg = audit::reason())]
    Rm {
        /// Group name.
        name: String,
    },
}

/// Arguments of `cairn consumer create`.
#[derive(Debug, Args)]
pub struct CreateArguments {
    /// Group name: letters, digits and ._-:/|
    name: String,
    /// Only events with this tag.
    #[arg(long)]
    tag: Option<String>,
    /// Only persistence ids with this prefix.
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// Where to start.
    #[arg(long, value_name = "START", value_parser = start, default_value = "beginning")]
    from: GroupStart,
    #[command(flatten)]
    limits: Limits,
}

/// The settings of a group that can change.
#[derive(Debug, Args)]
pub struct Limits {
    /// Time to process a batch (30s at first).
    #[arg(long, value_name = "DURATION", value_parser = ack_timeout)]
    ack_timeout: Option<Duration>,
    /// Failures that park an id (5 at first).
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=1_000))]
    attempts: Option<u32>,
    /// Stop beyond N parked ids (100 at first).
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=1_000))]
    parked_max: Option<u32>,
}

fn start(text: &str) -> Result<GroupStart, String> {
    match text.trim().to_lowercase().as_str() {
        "beginning" => Ok(GroupStart::Beginning),
        "now" => Ok(GroupStart::Now),
        word if word.chars().all(char::is_alphabetic) => {
            Err("expected `beginning`, `now`, or a time, date or age (15m)".to_owned())
        }
        _ => {
            let time = times::event_time(text)?.since;
            let millis = time.0 / 1_000;
            if (Period { first: millis, last: millis }).is_future() {
                return Err("this time is in the future; the latest start is `now`".to_owned());
            }
            Ok(GroupStart::Time(time))
        }
    }
}

fn ack_timeout(text: &str) -> Result<Duration, &'static str> {
    let millis = values::milliseconds(text).ok().filter(|millis| (100..=86_400_000).contains(millis));
    millis.map(Duration::from_millis).ok_or("expected a duration with its unit, from 100ms to 1day")
}

fn start_text(start: GroupStart) -> String {
    match start {
        GroupStart::Now => "now".to_owned(),
        GroupStart::Time(time) => times::time(time),
        _ => "the beginning".to_owned(),
    }
}

/// Runs `cairn consumer`.
///
/// # Errors
/// If the group does not exist, the request is rejected or the cluster is unavailable.
pub async fn run(command: &ConsumerCommand, options: &GlobalOptions) -> anyhow::Result<()> {
    let group = async |name: &str| anyhow::Ok(connect(options).await?.group(name));
    match command {
        ConsumerCommand::Create(arguments) => create(&group(&arguments.name).await?, arguments, options).await,
        ConsumerCommand::Set { name, limits } => {
            group(name).await?.set_limits(limits.ack_timeout, limits.attempts, limits.parked_max).await?;
            options
                .output
                .record_or_lines(&json!({"name": name, "changed": true}), &[format!("Changed the limits of group {name}.")])
        }
        ConsumerCommand::Ls => {
            let groups = connect(options).await?.groups().await?;
            options.output.rows(&Vec::from_iter(groups.into_iter().map(GroupView::of)))
        }
        ConsumerCommand::Show { name } => GroupView::of(group(name).await?.describe().await?).show(options),
        ConsumerCommand::Run(arguments) => run::run(arguments, options).await,
        ConsumerCommand::Seek { name, to } => {
            group(name).await?.seek(*to).await?;
            let to = start_text(*to);
            options.output.record_or_lines(&json!({"name": name, "to": to}), &[format!("Moved group {name} to {to}.")])
        }
        ConsumerCommand::Retry { name, persistence_id } => {
            retry(&group(name).await?, name, persistence_id.as_deref(), options).await
        }
        ConsumerCommand::Skip { name, persistence_id, number } => {
            skip(&group(name).await?, name, persistence_id, *number, options).await
        }
        ConsumerCommand::Redeliver { name, persistence_id, from } => {
            group(name).await?.redeliver(persistence_id, SequenceNumber(*from)).await?;
            let line = format!(
                "Group {name} gets the events of {persistence_id} from {from} on again, if they match it and are not deleted."
            );
            options.output.record_or_lines(&json!({"name": name, "persistence_id": persistence_id, "from": from}), &[line])
        }
        ConsumerCommand::Pause { name } => {
            group(name).await?.pause().await?;
            let line = format!("Paused group {name}. To continue, run `{}`.", options.suggest("consumer resume", &[name]));
            options.output.record_or_lines(&json!({"name": name, "paused": true}), &[line])
        }
        ConsumerCommand::Resume { name } => {
            group(name).await?.resume().await?;
            options.output.record_or_lines(&json!({"name": name, "paused": false}), &[format!("Resumed group {name}.")])
        }
        ConsumerCommand::Rm { name } => {
            match group(name).await?.delete().await {
                // The node's remedy is to create the group.
                Err(Error::NotFound { .. }) => {
                    bail!(ExitError::new(Exit::NotFound, format!("there is no consumer group {name}; see `cairn consumer ls`")))
                }
                deleted => deleted?,
            }
            let line = format!("Deleted group {name}. Its events remain.");
            options.output.record_or_lines(&json!({"name": name, "deleted": true}), &[line])
        }
    }
}

async fn create(group: &Group, arguments: &CreateArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let CreateArguments { name, tag, prefix, from, limits: Limits { ack_timeout, attempts, parked_max } } = arguments;
    let new = NewGroup {
        tag: tag.clone(),
        prefix: prefix.clone(),
        start: *from,
        ack_timeout: *ack_timeout,
        attempts_max: *attempts,
        parked_max: *parked_max,
    };
    let created = group.create(new).await?;
    if prefix.ends_with('*') {
        eprint_line(format_args!("cairn: --prefix is not a pattern; unless ids contain the `*`, delete the group and omit it"));
    }
    let line = if created {
        format!("Created group {name}: {}, from {}.", view::filter(tag.as_deref(), prefix), start_text(*from))
    } else {
        format!("Group {name} exists with these settings, and keeps its position. To move it, use `cairn consumer seek`.")
    };
    options.output.record_or_lines(&json!({"name": name, "created": created}), &[line])
}

async fn retry(group: &Group, name: &str, persistence_id: Option<&str>, options: &GlobalOptions) -> anyhow::Result<()> {
    let released = match persistence_id {
        Some(persistence_id) => group.retry(persistence_id).await?.into(),
        None => group.retry_all().await?,
    };
    if let (0, Some(persistence_id)) = (released, persistence_id) {
        let show = options.suggest("consumer show", &[name]);
        bail!(ExitError::new(Exit::NotFound, format!("{persistence_id:?} is not parked; `{show}` lists the ids that are")));
    }
    options.output.record_or_lines(&json!({"name": name, "released": released}), &[format!("Released {released} parked id(s).")])
}

async fn skip(
    group: &Group,
    name: &str,
    persistence_id: &str,
    number: Option<u64>,
    options: &GlobalOptions,
) -> anyhow::Result<()> {
    let number = match number {
        Some(number) => number,
        None => {
            let view = GroupView::of(group.describe().await?);
            view.waits_at(persistence_id).ok_or_else(|| {
                let show = options.suggest("consumer show", &[name]);
                let message = match view.waits_at(cairn_api::group::HIDDEN_ID) {
                    Some(_) => {
                        format!("{persistence_id:?} is not among the waiting ids that you may read; pass --number from `{show}`")
                    }
                    None => format!("{persistence_id:?} is not parked or failing; `{show}` lists the ids that are"),
                };
                ExitError::new(Exit::NotFound, message)
            })?
        }
    };
    group.skip(persistence_id, SequenceNumber(number)).await.with_context(|| format!("skip with --number {number}"))?;
    let skipped = json!({"name": name, "persistence_id": persistence_id, "sequence_number": number});
    options.output.record_or_lines(&skipped, &[format!("Skipped event {number} of {persistence_id}. Its later events follow.")])
}
