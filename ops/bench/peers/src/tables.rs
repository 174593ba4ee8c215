//! Renders the results as tables, for a terminal or a Markdown page.
//!
//! Each row is a metric and each column a system. A cell holds the median over all rounds and Cairn's ratio to it.

use std::fmt::Write as _;

use clap::ValueEnum;
use comfy_table::{ContentArrangement, Table, presets};

use crate::comparison::{Comparison, Figure, Measure};
use crate::plan::{Point, Sizes};
use crate::report::Report;
use crate::store::{EVENTS, WIDE_FACTOR};

/// Placeholder for a missing result.
const NO_RESULT: &str = "-";

/// A group of rows.
struct Section {
    title: String,
    rows: Vec<(String, Point, Measure)>,
}

/// The table sections, in order.
fn sections(sizes: &Sizes) -> Vec<Section> {
    let appends = [Point::Append1, Point::Append16, Point::Append128, Point::Append1024, Point::AppendBatch, Point::AppendLarge];
    let reads = [Point::Highest, Point::ReplayOne, Point::ReplaySingles];
    let plain =
        |points: &[Point], measure: Measure| points.iter().map(|point| (point.to_string(), *point, measure)).collect::<Vec<_>>();
    let labeled = |points: &[Point], measure: Measure| {
        points.iter().map(|point| (format!("{point}: {}", measure.title), *point, measure)).collect::<Vec<_>>()
    };
    let each = |point: Point, measures: &[Measure]| {
        measures.iter().map(|measure| (measure.title.to_owned(), point, *measure)).collect::<Vec<_>>()
    };
    let latencies =
        appends.iter().flat_map(|point| [labeled(&[*point], Measure::P50), labeled(&[*point], Measure::P99)].concat());
    let cost = [
        labeled(&appends, Measure::SERVERS_PROCESSOR),
        labeled(&reads, Measure::SERVERS_PROCESSOR),
        labeled(&appends, Measure::CLIENT_PROCESSOR),
        labeled(&reads, Measure::CLIENT_PROCESSOR),
    ];
    let journals = number(sizes.store_journals as f64);
    let appended = [Measure::EVENTS, Measure::P99, Measure::SERVERS_MICROS, Measure::WRITTEN, Measure::MEMORY];
    let row = |label: &str, point: Point, measure: Measure| vec![(format!("{point}: {label}"), point, measure)];
    let store_reads = |recovery: Point, scans: [Point; 3], group: Point| {
        let rows = [
            labeled(&[recovery], Measure::COLD_READS),
            labeled(&[recovery], Measure::COLD_P99),
            row("events/s, warm", recovery, Measure::EVENTS),
            row("p99 ms, warm", recovery, Measure::P99),
            labeled(&scans, Measure::EVENTS),
            labeled(&[group], Measure::EVENTS),
            row("relative to the append rate", group, Measure::READS_OF_BASELINE),
        ];
        rows.concat()
    };
    let read_points: Vec<_> = Point::value_variants().iter().copied().filter(|point| point.read().is_some()).collect();
    vec![
        Section {
            title: format!("Appends to {journals} journals in turn, 128 in flight"),
            rows: [each(Point::StoreAppend, &appended), each(Point::StoreDisk, &[Measure::DISK])].concat(),
        },
        Section {
            title: format!(
                "{} appends/s to {journals} journals, timed from each write's scheduled start",
                number(sizes.store_events_per_second.into())
            ),
            rows: each(Point::StoreSteady, &[Measure::P50, Measure::P99, Measure::LONGEST]),
        },
        Section {
            title: format!("Reads of {journals} journals of {EVENTS} events, after a restart"),
            rows: [
                store_reads(Point::StoreRecovery, [Point::StoreAll, Point::StoreTag, Point::StoreSlices], Point::StoreGroup),
                labeled(&[Point::StoreStats], Measure::EVENTS),
            ]
            .concat(),
        },
        Section {
            title: "Reads once half of the journals have deleted events under a snapshot".to_owned(),
            rows: store_reads(
                Point::DeletedRecovery,
                [Point::DeletedAll, Point::DeletedTag, Point::DeletedSlices],
                Point::DeletedGroup,
            ),
        },
        Section {
            title: format!("A group's catch-up with {journals} journals beside 128 writers (baseline: the appends alone)"),
            rows: vec![
                ("events read/s".to_owned(), Point::StoreGroupBusy, Measure::READS),
                ("events written/s".to_owned(), Point::StoreGroupBusy, Measure::EVENTS),
                ("read relative to written".to_owned(), Point::StoreGroupBusy, Measure::READS_OF_WRITES),
                ("read relative to baseline".to_owned(), Point::StoreGroupBusy, Measure::READS_OF_BASELINE),
            ],
        },
        Section { title: "Bytes read from disk per event, all servers".to_owned(), rows: plain(&read_points, Measure::FETCHED) },
        Section {
            title: format!(
                "Appends to {} journals, 128 in flight (baseline: {journals} journals)",
                number((sizes.store_journals * WIDE_FACTOR) as f64)
            ),
            rows: [each(Point::Append10m, &appended), each(Point::Append10m, &[Measure::EVENTS_OF_BASELINE])].concat(),
        },
        Section { title: "Append throughput, events/s".to_owned(), rows: plain(&appends, Measure::EVENTS) },
        Section { title: "Append latency".to_owned(), rows: latencies.collect() },
        Section { title: "Read throughput, events or responses per second".to_owned(), rows: plain(&reads, Measure::EVENTS) },
        Section {
            title: "Mixed load".to_owned(),
            rows: vec![
                ("mixed: events written/s".to_owned(), Point::Mixed, Measure::EVENTS),
                ("mixed: events replayed/s".to_owned(), Point::Mixed, Measure::READS),
                ("storm: s until all are recovered".to_owned(), Point::Storm, Measure::STORM),
                ("storm: events written/s".to_owned(), Point::Storm, Measure::EVENTS),
            ],
        },
        Section {
            title: format!("Four members of a group catch up with {} single events", number(sizes.backlog_events as f64)),
            rows: each(Point::CatchUp, &[Measure::EVENTS, Measure::SERVERS_MICROS]),
        },
        Section {
            title: "128 writers and a group of four members (baseline: the writers alone)".to_owned(),
            rows: each(Point::Consumed, &[Measure::EVENTS, Measure::READS, Measure::EVENTS_OF_BASELINE]),
        },
        Section {
            title: format!("128 writers and {} idle subscribers (baseline: the writers alone)", number(sizes.journals as f64)),
            rows: each(Point::Watched, &[Measure::EVENTS, Measure::EVENTS_OF_BASELINE]),
        },
        Section {
            title: "Failover, 128 writers".to_owned(),
            rows: vec![("longest wait of a writer, ms".to_owned(), Point::Failover, Measure::WAIT)],
        },
        Section {
            title: "Restart after SIGKILL".to_owned(),
            rows: vec![("s until serving".to_owned(), Point::Restart, Measure::RESTART)],
        },
        Section {
            title: format!(
                "{} writes/s for {} s, timed from each write's scheduled start",
                number(sizes.steady_events_per_second.into()),
                sizes.steady_seconds
            ),
            rows: each(
                Point::Steady,
                &[Measure::EVENTS, Measure::P50, Measure::P99, Measure::P9999, Measure::LONGEST, Measure::MEMORY],
            ),
        },
        Section {
            title: format!("128 writers with {} events stored (baseline: empty cluster)", number(sizes.grown_events as f64)),
            rows: each(
                Point::Growth,
                &[Measure::EVENTS, Measure::EVENTS_OF_BASELINE, Measure::P99, Measure::P99_OF_BASELINE, Measure::DISK],
            ),
        },
        Section {
            title: format!(
                "128 writers while a node of {} events is replaced (baseline: before the failure)",
                number(sizes.replaced_events as f64)
            ),
            rows: each(
                Point::Replace,
                &[
                    Measure::FILLED,
                    Measure::EVENTS,
                    Measure::EVENTS_OF_BASELINE,
                    Measure::P99,
                    Measure::P99_OF_BASELINE,
                    Measure::LONGEST,
                ],
            ),
        },
        Section { title: "CPU seconds per 1,000 events".to_owned(), rows: cost.concat() },
        Section { title: "Bytes written to disk per event, all servers".to_owned(), rows: plain(&appends, Measure::WRITTEN) },
        Section {
            title: "Idle CPU".to_owned(),
            rows: vec![("all servers, % of one core".to_owned(), Point::Idle, Measure::IDLE)],
        },
        Section {
            title: "Disk and memory".to_owned(),
            rows: vec![
                ("disk per 250 B event and node, excluding WAL, single writes, B".to_owned(), Point::DiskSingles, Measure::DISK),
                ("server memory, 128 writers, MiB (PSS)".to_owned(), Point::Append128, Measure::MEMORY),
            ],
        },
    ]
}

/// A section's header and rows. Omits rows without results, and skipped systems.
fn section_cells(report: &Report, section: &Section, ours: &str) -> Option<(Vec<String>, Vec<Vec<String>>)> {
    let compared = section.rows.iter().filter_map(|(label, point, measure)| {
        let comparison = Comparison::of(report, *point, measure, ours)?;
        comparison.figures.iter().any(|figure| figure.median.is_some()).then_some((label, comparison))
    });
    let compared: Vec<_> = compared.collect();
    let participants: Vec<_> = report.contenders.iter().filter(|participant| participant.skipped.is_none()).collect();
    let header = std::iter::once(String::new()).chain(participants.iter().map(|participant| participant.title.clone())).collect();
    let rows = compared.iter().map(|(label, comparison)| {
        let cells = participants
            .iter()
            .map(|participant| comparison.figure(&participant.name).map_or_else(|| NO_RESULT.to_owned(), cell));
        std::iter::once((*label).clone()).chain(cells).collect()
    });
    (!compared.is_empty()).then(|| (header, rows.collect()))
}

fn cell(figure: &Figure) -> String {
    let Some(median) = figure.median else { return figure.missing_reason.clone().unwrap_or_else(|| NO_RESULT.to_owned()) };
    match figure.ours_is_better {
        Some(times) => format!("{} ({}x)", number(median), number(times)),
        None => number(median),
    }
}

/// Formats a number with about three significant digits and thousands separators.
#[must_use]
pub fn number(number: f64) -> String {
    let digits = match number.abs() {
        from_100 if from_100 >= 99.95 => 0,
        from_10 if from_10 >= 9.995 => 1,
        from_1 if from_1 >= 0.9995 => 2,
        from_tenth if from_tenth >= 0.0995 => 3,
        _ => 4,
    };
    let text = format!("{number:.digits$}");
    let (whole, rest) = text.split_once('.').map_or((text.as_str(), ""), |(whole, _)| (whole, &text[whole.len()..]));
    let mut grouped = String::new();
    for (place, digit) in whole.chars().enumerate() {
        if place > 0 && (whole.len() - place).is_multiple_of(3) && grouped != "-" {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped + rest
}

/// Describes the hardware and the benchmark parameters.
fn conditions(report: &Report) -> String {
    let machine = &report.machine;
    let rounds = if report.rounds == 1 { "one round".to_owned() } else { format!("medians of {} rounds", report.rounds) };
    format!(
        "{} cores ({}), {} of memory, Linux {}; {rounds}, {} s each after {} s of warm-up; clients on {} thread(s); replays of {} \
         events, and of {} journals of {} events each",
        machine.processors,
        machine.processor,
        bytesize::ByteSize(machine.memory_bytes),
        machine.kernel,
        report.seconds,
        report.warm_up_seconds,
        report.client_threads,
        number(report.sizes.long_events as f64),
        number(report.sizes.journals as f64),
        report.sizes.journal_events,
    )
}

fn versions(report: &Report) -> Vec<String> {
    let lines = report.contenders.iter().map(|contender| match (&contender.version, &contender.skipped) {
        (Some(version), _) => format!("{}: {version}", contender.title),
        (None, skipped) => format!("{}: skipped, {}", contender.title, skipped.as_deref().unwrap_or("not installed")),
    });
    lines.collect()
}

/// Lists failed points and retried writes. They are shown separately because a median would hide a bad round.
fn failures(report: &Report) -> Vec<String> {
    let all = report.points.iter().flat_map(|point| point.contenders.iter().map(move |samples| (point.point, samples)));
    let lines = all.flat_map(|(point, samples)| {
        let flows = samples.rounds.iter().flatten().flat_map(|sample| [&sample.writes, &sample.baseline]).flatten();
        let retried: u64 = flows.map(|flow| flow.retried).sum();
        let retried = (retried > 0).then(|| format!("{retried} write(s) failed and were retried"));
        samples.failed.clone().into_iter().chain(retried).map(move |what| format!("{}, {point}: {what}", samples.name))
    });
    lines.collect()
}

/// Explains the ratios in parentheses.
fn legend(report: &Report, ours: &str) -> String {
    let ours = report.contenders.iter().find(|contender| contender.name == ours).map_or(ours, |contender| &contender.title);
    format!("In parentheses: {ours}'s advantage within a round, as the median ratio. Below 1, {ours} is worse.")
}

/// Renders the results for a terminal.
#[must_use]
pub fn figures_text(report: &Report, ours: &str) -> String {
    let mut text = String::new();
    for section in sections(&report.sizes) {
        let Some((header, rows)) = section_cells(report, &section, ours) else { continue };
        let mut table = Table::new();
        table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled).set_header(header);
        table.add_rows(rows);
        let _ = writeln!(text, "{}\n{table}\n", section.title);
    }
    let lines = [vec![conditions(report)], versions(report), failures(report), vec![legend(report, ours)]].concat();
    text + &lines.join("\n")
}

/// Renders the results as Markdown.
#[must_use]
pub fn figures_markdown(report: &Report, ours: &str) -> String {
    let mut text = format!("{}.\n\n", conditions(report));
    for line in [versions(report), failures(report)].concat() {
        let _ = writeln!(text, "- {}", escape(&line));
    }
    let _ = writeln!(text, "\n{}", legend(report, ours));
    for section in sections(&report.sizes) {
        let Some((header, rows)) = section_cells(report, &section, ours) else { continue };
        let _ = writeln!(text, "\n### {}\n", section.title);
        let line = |cells: &[String]| format!("| {} |", cells.iter().map(|cell| escape(cell)).collect::<Vec<_>>().join(" | "));
        let _ = writeln!(text, "{}\n|---|{}", line(&header), "---:|".repeat(header.len() - 1));
        for row in &rows {
            let _ = writeln!(text, "{}", line(row));
        }
    }
    text
}

/// Escapes text for a Markdown table cell.
fn escape(text: &str) -> String {
    text.replace('|', "\\|").replace('\n', " ").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::comparison::tests::report;

    #[test]
    fn numbers_have_three_significant_digits() {
        for (value, text) in [
            (1_234_567.8, "1,234,568"),
            (100.4, "100"),
            (99.96, "100"),
            (12.34, "12.3"),
            (1.234, "1.23"),
            (0.3444, "0.344"),
            (0.0081, "0.0081"),
            (0.0, "0.0000"),
            (-1_234.0, "-1,234"),
            (-123.0, "-123"),
        ] {
            assert_eq!(number(value), text);
        }
    }

    #[test]
    fn text_shows_results_reasons_and_skipped_systems() {
        let text = figures_text(&report(), "cairn");
        for part in [
            "300 (3.50x)",
            "no automatic failover",
            "Third: skipped, not installed",
            "medians of 2 rounds",
            "Cairn's advantage within a round",
        ] {
            assert!(text.contains(part), "{part} in:\n{text}");
        }
        assert!(!text.contains("Read throughput"), "a section without results is omitted:\n{text}");
    }

    #[test]
    fn markdown_tables_are_well_formed() {
        let page = figures_markdown(&report(), "cairn");
        assert!(page.contains("| append, 1 writer, 250 B | 750 | 300 (3.50x) |"), "{page}");
        assert!(page.contains("|  | Cairn | Other |\n|---|---:|---:|\n"), "{page}");
        assert!(page.contains("A <processor>") || page.contains("A &lt;processor>"));
        let columns: Vec<_> = page.lines().filter(|line| line.starts_with('|')).map(|line| line.matches('|').count()).collect();
        assert!(!columns.is_empty() && columns.iter().all(|count| *count == 4), "{page}");
    }

    #[test]
    fn headline_points_come_first() {
        let mut report = report();
        report.points[1].point = Point::StoreAppend;
        report.points[1].contenders[0].rounds[0].as_mut().expect("a sample").disk_bytes_per_event = Some(6_000.0);
        let page = figures_markdown(&report, "cairn");
        let first = page.split("### ").nth(1).expect("a section");
        assert!(first.starts_with("Appends to 1,000,000 journals"), "{page}");
        assert!(first.contains("| B written per event | 6,000 | - |"), "{page}");
    }

    #[test]
    fn retried_writes_are_reported_even_from_one_round() {
        let mut report = report();
        assert!(!figures_text(&report, "cairn").contains("were retried"));
        let sample = report.points[0].contenders[1].rounds[0].as_mut().expect("a sample");
        sample.writes.as_mut().expect("a write flow").retried = 3;
        let text = figures_text(&report, "cairn");
        assert!(text.contains("other, append, 1 writer, 250 B: 3 write(s) failed"), "{text}");
    }

    #[test]
    fn failure_is_reported_with_its_point() {
        let mut report = report();
        report.points[0].contenders[1].failed = Some("no answer".to_owned());
        report.points[0].contenders[1].rounds = vec![None, None];
        let text = figures_text(&report, "cairn");
        assert!(text.contains("other, append, 1 writer, 250 B: no answer") && text.contains("failed"), "{text}");
    }
}
