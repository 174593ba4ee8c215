//! `cairn journal query`: the events of many journals, with one offset to resume from.

use cairn_client::{Error, Subscription, SubscriptionOffset};
use cairn_machine::{OffsetFilter, TimeRange, Timestamp};
use clap::Args;
use serde::Serialize;

use super::view::EventView;
use crate::client::cluster::connect;
use crate::global_options::GlobalOptions;
use crate::output::{Format, Item, eprint_line};
use crate::process::signals;
use crate::text::times::{EventTimes, note_undated, time};

/// Footer of `cairn journal query --help`.
pub const HELP: &str = "\
An event must match all filters. Each journal's events are in order. The offset
to resume from is printed at the end, and with each event in JSON. It needs the
same filters, and in place of an age the time that is printed with it.";

/// Arguments of `cairn journal query`.
#[derive(Debug, Args)]
pub struct QueryArguments {
    /// Only events with this tag.
    #[arg(long)]
    tag: Option<String>,
    /// Only persistence ids with this prefix.
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    #[command(flatten)]
    times: EventTimes,
    /// Also print new events, until Ctrl-C.
    #[arg(short, long)]
    follow: bool,
    /// Resume after this offset.
    #[arg(long, value_name = "OFFSET", value_parser = offset)]
    after: Option<SubscriptionOffset>,
    /// Maximum number of events.
    #[arg(long, value_name = "N")]
    max: Option<u64>,
}

fn offset(text: &str) -> Result<SubscriptionOffset, &'static str> {
    text.trim().parse().map_err(|_| "expected a whole offset, as an earlier query printed it")
}

#[derive(Serialize)]
struct MatchView {
    #[serde(flatten)]
    event: EventView,
    /// Resumes after this event.
    offset: SubscriptionOffset,
}

impl Item for MatchView {
    fn text(&self) -> String {
        self.event.text()
    }
}

/// Runs `cairn journal query`.
///
/// # Errors
/// If the offset is not of this cluster and these filters, or the subscription fails.
pub async fn run(arguments: &QueryArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let (mut progress, times) = (Progress::default(), arguments.times.range()?);
    let ended = signals::interruptible(async {
        let mut request = connect(options).await?.subscribe().prefix(arguments.prefix.as_str());
        if let Some(tag) = &arguments.tag {
            request = request.tag(tag.as_str());
        }
        if arguments.after.is_none() && !times.contains(Timestamp::UNKNOWN) {
            let mut undated = request.clone().since(Timestamp::UNKNOWN).until(Timestamp::UNKNOWN).current().start();
            if undated.next().await?.is_some() {
                note_undated();
            }
        }
        request = request.since(times.since).until(times.until).after(arguments.after.clone().unwrap_or_default());
        let events = if arguments.follow { request } else { request.current() }.start();
        progress.print(events, arguments.max.unwrap_or(u64::MAX), options.output).await
    })
    .await;
    // Standard error may block too, and signals no longer end the process.
    let _watchdog = signals::exit_watchdog();
    if progress.printed == 0 && arguments.prefix.ends_with('*') {
        eprint_line(format_args!("cairn: --prefix is not a pattern; try it without the `*`"));
    }
    let error = ended.as_ref().err().and_then(|error| error.downcast_ref());
    let recorded = arguments.after.as_ref().and_then(SubscriptionOffset::filter);
    if matches!(error, Some(Error::Invalid { .. })) && recorded.is_some_and(OffsetFilter::has_times) {
        eprint_line(format_args!("cairn: pass --since and --until as they were printed with the offset, not as an age"));
    }
    // After an error, the offset that was given is not repeated: it may be the cause.
    let is_useful = |offset: &&SubscriptionOffset| {
        **offset != SubscriptionOffset::START && (ended.is_ok() || Some(*offset) != arguments.after.as_ref())
    };
    if let Some(offset) = progress.events.as_ref().map(Subscription::offset).filter(is_useful) {
        eprint_line(format_args!("cairn: {} event(s); resume with --after {offset}{}", progress.printed, time_flags(times)));
    }
    ended
}

/// The flags that select the same times again, which an age would not.
fn time_flags(times: TimeRange) -> String {
    let flag = |name, bound, unset| if bound == unset { String::new() } else { format!(" --{name} {}", time(bound)) };
    flag("since", times.since, TimeRange::ALL.since) + &flag("until", times.until, TimeRange::ALL.until)
}

/// What is left of a query after an interruption.
#[derive(Default)]
struct Progress {
    /// `None` if its offset is past an event that was not printed.
    events: Option<Subscription>,
    printed: u64,
}

impl Progress {
    async fn print(&mut self, events: Subscription, events_max: u64, output: Format) -> anyhow::Result<()> {
        let events = self.events.insert(events);
        while self.printed < events_max
            && let Some(found) = events.next().await?
        {
            let view = MatchView { event: EventView::of(&found.persistence_id, found.stored), offset: found.offset };
            if let Err(error) = output.item(&view) {
                self.events = None;
                return Err(error);
            }
            self.printed += 1;
        }
        Ok(())
    }
}
