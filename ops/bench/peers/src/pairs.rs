//! Compares two builds or configurations of Cairn pair by pair. A pair is one round, and the order alternates between rounds.

use std::fmt::Write as _;

use comfy_table::{Table, presets};

use crate::comparison::{Better, Measure};
use crate::report::{ContenderSamples, PointReport, Report};
use crate::statistics::{median, ratios};
use crate::systems::{BASELINE, OURS};
use crate::tables::number;

/// Compared at every point that has them, after the point's own headline metric.
const MEASURES: [Measure; 7] = [
    Measure::EVENTS,
    Measure::COLD_READS,
    Measure::P99,
    Measure::SERVERS_MICROS,
    Measure::WRITTEN,
    Measure::MEMORY,
    Measure::RESTART,
];

/// Renders each pair, and the median and range of the ratios. Returns `None` if the run had no baseline.
#[must_use]
pub fn pairs_text(report: &Report) -> Option<String> {
    let tables: Vec<_> = report.points.iter().filter_map(|point| point_text(point, report.rounds)).collect();
    let legend = "Each pair: Cairn / baseline = ratio. Ratios are not inverted, so below 1 is a gain where lower is better.";
    (!tables.is_empty()).then(|| tables.concat() + legend)
}

fn point_text(point: &PointReport, rounds: usize) -> Option<String> {
    let samples = |name| point.contenders.iter().find(|samples| samples.name == name);
    let (ours, baseline) = (samples(OURS)?, samples(BASELINE)?);
    let headline = Measure::headline(point.point);
    let measures = std::iter::once(headline).chain(MEASURES.into_iter().filter(|measure| measure.title != headline.title));
    let columns: Vec<_> = measures.filter_map(|measure| column(&measure, ours, baseline, rounds)).collect();
    let pairs = (1..=rounds).map(|pair| format!("pair {pair}"));
    let labels = [String::new(), "better".to_owned()].into_iter().chain(pairs);
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    for (row, label) in labels.chain(["median ratio", "range"].map(str::to_owned)).enumerate() {
        table.add_row(std::iter::once(label).chain(columns.iter().map(|column| column[row].clone())));
    }
    let mut text = format!("Cairn against its baseline: {}\n", point.point.name());
    let _ = if columns.is_empty() { writeln!(text, "no complete pair\n") } else { writeln!(text, "{table}\n") };
    Some(text)
}

/// The cells of one metric, from its title to the range. `None` if no pair has it.
fn column(measure: &Measure, ours: &ContenderSamples, baseline: &ContenderSamples, rounds: usize) -> Option<Vec<String>> {
    let values = |samples: &ContenderSamples| -> Vec<_> {
        (0..rounds).map(|round| measure.of(samples.rounds.get(round)?.as_ref()?)).collect()
    };
    let (ours, baseline) = (values(ours), values(baseline));
    let all = ratios(&ours, &baseline);
    let (middle, low, high) = (median(&all)?, all.iter().copied().reduce(f64::min)?, all.iter().copied().reduce(f64::max)?);
    let better = if measure.better == Better::Higher { "higher" } else { "lower" };
    let mut cells = vec![measure.title.to_owned(), better.to_owned()];
    cells.extend(ours.iter().zip(&baseline).map(|(ours, baseline)| {
        let [ours, baseline, ratio] =
            [*ours, *baseline, ratios(&[*ours], &[*baseline]).pop()].map(|value| value.map_or_else(|| "-".to_owned(), number));
        format!("{ours} / {baseline} = {ratio}")
    }));
    cells.extend([number(middle), format!("{} to {}", number(low), number(high))]);
    Some(cells)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::comparison::tests::report;

    #[test]
    fn each_pair_is_listed_with_the_median_and_range_of_the_ratios() {
        let mut report = report();
        assert_eq!(pairs_text(&report), None);
        report.points.iter_mut().for_each(|point| point.contenders[1].name = BASELINE.to_owned());
        let text = pairs_text(&report).expect("there is a baseline");
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        for part in [
            "append-1 events/s p99 ms server CPU µs per event server memory MiB (PSS) better higher lower",
            "pair 1 1,000 / 500 = 2.00 2.00 / 2.00 = 1.00 750 / 1,500 = 0.500",
            "pair 2 500 / 100 = 5.00",
            "median ratio 3.50 1.00 0.350 1.00 range 2.00 to 5.00",
            "pair 2 80,000 / - = -",
            "failover no complete pair",
        ] {
            assert!(text.contains(part), "{part} in:\n{text}");
        }
    }
}
