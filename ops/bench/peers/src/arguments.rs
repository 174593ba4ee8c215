//! Command-line arguments.

use std::path::PathBuf;
use std::time::Duration;

use cairn_bench_peers::systems::{SystemName, baseline_with, cairn_with};
use cairn_bench_peers::{Contender, Plan, Point, Sizes};
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Parser, ValueEnum};

/// Disk usage counts as settled once it is unchanged for this long. Longer than any system's cleanup interval.
const QUIET_PERIOD: Duration = Duration::from_secs(10);

/// The name that selects all headline points.
const HEADLINE: &str = "headline";

/// Runs the same workloads on Cairn, etcd, NATS JetStream and PostgreSQL, and compares them.
///
/// Each system is started as a three-process cluster on loopback, with its data on disk, and stopped afterwards. Systems that are
/// not installed are skipped.
#[derive(Debug, Parser)]
#[command(version)]
pub struct Arguments {
    /// Number of rounds. The systems run one after another in each round.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// Measurement time per point, in seconds. The points of the large store end with their work, and `store-steady` takes
    /// at least 20.
    #[arg(long, default_value_t = 5.0, value_parser = seconds)]
    seconds: f64,
    /// Warm-up time per point, in seconds.
    #[arg(long, default_value_t = 1.0, value_parser = seconds)]
    warm_up_seconds: f64,
    /// Systems to run [default: all, or only Cairn if there is a baseline].
    #[arg(long, value_enum, value_delimiter = ',', value_name = "NAME,..")]
    pub systems: Vec<SystemName>,
    /// Points (workloads) to run [default: all except the long ones].
    #[arg(long, value_parser = point_names(), value_delimiter = ',', value_name = "NAME,..")]
    points: Vec<Points>,
    /// Journals of the large store. `append-10m` has ten times as many.
    #[arg(long, default_value_t = Sizes::default().store_journals as u32)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    journals: u32,
    /// Appends per second of the `store-steady` point.
    #[arg(long, default_value_t = Sizes::default().store_events_per_second)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    store_rate: u32,
    /// Duration of the `steady` point, in seconds.
    #[arg(long, default_value_t = Sizes::default().steady_seconds, value_parser = seconds)]
    steady_seconds: f64,
    /// Path to the cairn binary [default: built with the dist profile under cargo, otherwise next to this program].
    #[arg(long, value_name = "PATH")]
    pub cairn: Option<PathBuf>,
    /// A setting of the Cairn nodes. Can be repeated. Does not apply to the baseline.
    #[arg(long, value_name = "KEY=VALUE", value_parser = setting)]
    set: Vec<String>,
    /// Also run this cairn binary, and compare Cairn with it in alternating pairs, one pair per round. Without a path, the same
    /// binary is used, to compare settings.
    #[arg(long, value_name = "PATH", num_args = 0..=1)]
    baseline: Option<Option<PathBuf>>,
    /// A setting of the baseline's nodes. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = setting, requires = "baseline")]
    baseline_set: Vec<String>,
    /// Directory for the clusters' data. Must be on a real disk [default: a temporary directory].
    #[arg(long, value_name = "PATH")]
    pub dir: Option<PathBuf>,
    /// Number of client threads, the same for every system.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub client_threads: u16,
    /// Also write all measurements to this file as JSON. A regular file is rewritten after each round, so an interrupted run
    /// keeps its completed rounds. With `-` or another name for standard output, the JSON replaces the tables.
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Report the results in this JSON file instead of measuring.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["json", "systems", "points", "rounds", "seconds", "cairn", "set", "baseline"])]
    pub from: Option<PathBuf>,
    /// Also write SVG plots to this directory.
    #[arg(long, value_name = "DIR")]
    pub plots: Option<PathBuf>,
    /// Also write the tables into this Markdown page, between its markers.
    #[arg(long, value_name = "FILE")]
    pub document: Option<PathBuf>,
}

/// The points that one name selects.
#[derive(Clone, Debug)]
struct Points(Vec<Point>);

fn point_names() -> impl TypedValueParser<Value = Points> {
    let all = || Point::value_variants().iter().copied();
    let headline = PossibleValue::new(HEADLINE).help("All headline points");
    let names = std::iter::once(headline).chain(all().filter_map(|point| point.to_possible_value()));
    PossibleValuesParser::new(names)
        .map(move |name| Points(all().filter(|point| point.name() == name || name == HEADLINE && point.is_headline()).collect()))
}

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(seconds) if (0.1..=3_600.0).contains(&seconds) => Ok(seconds),
        _ => Err("expected a number of seconds from 0.1 to 3600".to_owned()),
    }
}

fn setting(text: &str) -> Result<String, String> {
    match text.split_once('=') {
        Some((key, _)) if !key.is_empty() => Ok(text.to_owned()),
        _ => Err("expected KEY=VALUE, such as memory.store_bytes=256MiB".to_owned()),
    }
}

impl Arguments {
    /// The benchmark plan.
    pub fn plan(&self) -> Plan {
        let named: Vec<_> = self.points.iter().flat_map(|points| points.0.iter().copied()).collect();
        Plan {
            points: or_all(&named).into_iter().filter(|point| !point.is_long() || named.contains(point)).collect(),
            rounds: self.rounds.into(),
            warm_up: Duration::from_secs_f64(self.warm_up_seconds),
            duration: Duration::from_secs_f64(self.seconds),
            quiet_period: QUIET_PERIOD,
            sizes: Sizes {
                store_journals: self.journals as usize,
                store_events_per_second: self.store_rate,
                steady_seconds: self.steady_seconds,
                ..Sizes::default()
            },
        }
    }

    /// The selected systems.
    pub fn systems(&self) -> Vec<SystemName> {
        match self.baseline {
            Some(_) if !self.systems.contains(&SystemName::Cairn) => [&[SystemName::Cairn], &self.systems[..]].concat(),
            _ => or_all(&self.systems),
        }
    }

    /// The drivers of the selected systems and of the baseline. `cairn` is the path to the cairn binary.
    pub fn contenders(&self, cairn: Option<&PathBuf>) -> anyhow::Result<Vec<Box<dyn Contender>>> {
        let mut contenders = Vec::new();
        for name in self.systems() {
            if name != SystemName::Cairn {
                contenders.push(name.contender(None));
                continue;
            }
            contenders.push(cairn_with(cairn.cloned(), self.set.clone()));
            if let Some(binary) = &self.baseline {
                contenders.push(baseline_with(binary.as_ref().or(cairn).cloned(), self.baseline_set.clone()));
                // Skipping either would leave nothing to compare.
                for contender in &contenders[contenders.len() - 2..] {
                    contender.version().map_err(|reason| anyhow::anyhow!("{}: {reason}", contender.title()))?;
                }
            }
        }
        Ok(contenders)
    }
}

fn or_all<T: ValueEnum + Clone>(chosen: &[T]) -> Vec<T> {
    if chosen.is_empty() { T::value_variants().to_vec() } else { chosen.to_vec() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(line.split_whitespace())
    }

    #[test]
    fn defaults_run_all_short_points_three_times() {
        let arguments = parse("peers").expect("the defaults");
        let plan = arguments.plan();
        assert_eq!((plan.rounds, plan.duration, plan.warm_up), (3, Duration::from_secs(5), Duration::from_secs(1)));
        assert_eq!(
            (plan.points.len(), arguments.systems().len()),
            (Point::value_variants().len() - 4, SystemName::value_variants().len())
        );
    }

    #[test]
    fn points_and_systems_are_chosen_by_name() {
        let arguments =
            parse("peers --systems etcd,jetstream-synced --points append-1,growth --rounds 2 --seconds 0.5").expect("names");
        assert_eq!(arguments.systems(), [SystemName::Etcd, SystemName::JetstreamSynced]);
        let plan = arguments.plan();
        assert_eq!(
            (plan.points, plan.rounds, plan.duration),
            (vec![Point::Append1, Point::Growth], 2, Duration::from_millis(500))
        );
    }

    #[test]
    fn headline_selects_the_large_store_and_the_large_events() {
        let plan = parse("peers --points headline,append-10m --journals 2000").expect("names").plan();
        for point in [Point::AppendLarge, Point::StoreAppend, Point::DeletedTag, Point::StoreGroupBusy, Point::Append10m] {
            assert!(plan.points.contains(&point), "{point}");
        }
        assert!(!plan.points.contains(&Point::Append1));
        assert_eq!(plan.sizes.store_journals, 2_000);
    }

    #[test]
    fn baseline_runs_beside_cairn_with_its_own_settings() {
        // Any program that prints a line for `--version` will do.
        let binary = PathBuf::from("/bin/echo");
        let contenders = |line| parse(line).expect("valid").contenders(Some(&binary));
        let both = contenders("peers --set a=1 --baseline --baseline-set b=2").expect("both can run");
        assert_eq!(both.iter().map(|contender| contender.name()).collect::<Vec<_>>(), ["cairn", "cairn-baseline"]);
        let settings = |index: usize| both[index].version().expect("runs").split_once(", ").map(|(_, rest)| rest.to_owned());
        assert_eq!((settings(0).as_deref(), settings(1).as_deref()), (Some("a=1"), Some("b=2")));
        let error = contenders("peers --baseline /no/such/cairn").err().expect("the baseline is missing");
        assert_eq!(error.to_string(), "Cairn, baseline: cannot run /no/such/cairn");
        for line in ["peers --set a", "peers --baseline-set a=1", "peers --journals 0"] {
            assert!(parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for line in ["peers --rounds 0", "peers --seconds 0", "peers --seconds x", "peers --systems mysql", "peers --points all"]
        {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
