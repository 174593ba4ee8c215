//! SVG plots of the results, without embedded fonts or bitmaps.

use anyhow::{Result, anyhow};
use plotters::coord::Shift;
use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::*;

use crate::comparison::{Comparison, Measure};
use crate::plan::Point;
use crate::report::{LatencyBucket, Report, Sample};
use crate::tables::number;

const SIZE: (u32, u32) = (860, 420);
/// Width reserved on the right for the legend.
const LEGEND_WIDTH: i32 = 190;
/// Colorblind-safe palette. Cairn gets the first color.
const COLORS: [RGBColor; 7] = [
    RGBColor(213, 94, 0),
    RGBColor(0, 114, 178),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(86, 180, 233),
    RGBColor(230, 159, 0),
    RGBColor(120, 120, 120),
];

/// One series of a plot.
#[derive(Clone, Debug, PartialEq)]
struct Line {
    title: String,
    color: RGBColor,
    points: Vec<(f64, f64)>,
}

/// A plot's labels and data.
struct Plot {
    name: &'static str,
    title: &'static str,
    x: &'static str,
    y: &'static str,
    logarithmic_x: bool,
    logarithmic_y: bool,
    lines: Vec<Line>,
}

/// Draws every plot that the report has data for. Returns file names and SVG text.
///
/// # Errors
/// Fails if a plot cannot be drawn.
pub fn draw(report: &Report, ours: &str) -> Result<Vec<(String, String)>> {
    let over_writers = |measure: Measure| {
        lines(report, |name| {
            let points = Point::GROWING.iter().filter_map(|point| {
                let writers = point.append()?.writers as f64;
                Some((writers, Comparison::of(report, *point, &measure, ours)?.figure(name)?.median?))
            });
            points.filter(|(_, figure)| *figure > 0.0).collect()
        })
    };
    let growing = |name, title, y, measure| Plot {
        name,
        title,
        x: "writers",
        y,
        logarithmic_x: true,
        logarithmic_y: true,
        lines: over_writers(measure),
    };
    let plots = [
        growing("throughput", "Appends of 256 B", "events/s", Measure::EVENTS),
        growing("latency-p99", "Appends of 256 B, p99", "ms", Measure::P99),
        growing("cpu", "Server CPU per 1,000 events", "s", Measure::SERVERS_PROCESSOR),
        Plot {
            name: "latency",
            title: "Appends of 256 B, 128 writers: latency distribution",
            x: "ms",
            y: "% of appends",
            logarithmic_x: true,
            logarithmic_y: false,
            lines: lines(report, |name| last(report, Point::Append128, name).map(distribution).unwrap_or_default()),
        },
        Plot {
            name: "failover",
            title: "128 writers, leader killed at 0 s",
            x: "s",
            y: "acknowledgements per 50 ms",
            logarithmic_x: false,
            logarithmic_y: false,
            lines: lines(report, |name| last(report, Point::Failover, name).map(timeline).unwrap_or_default()),
        },
    ];
    let drawn = plots.into_iter().filter(|plot| !plot.lines.is_empty());
    drawn.map(|plot| Ok((format!("{}.svg", plot.name), plot.svg()?))).collect()
}

/// One series per system that has data.
fn lines(report: &Report, points: impl Fn(&str) -> Vec<(f64, f64)>) -> Vec<Line> {
    let all = report.contenders.iter().enumerate().map(|(index, contender)| Line {
        title: contender.title.clone(),
        color: COLORS[index % COLORS.len()],
        points: points(&contender.name),
    });
    all.filter(|line| !line.points.is_empty()).collect()
}

/// The last round's sample, so that the plot shows a real run rather than an average.
fn last<'a>(report: &'a Report, point: Point, name: &str) -> Option<&'a Sample> {
    let reported = report.points.iter().find(|reported| reported.point == point)?;
    reported.contenders.iter().find(|samples| samples.name == name)?.rounds.iter().flatten().next_back()
}

/// Latency distribution, as a percentage of appends per bucket.
fn distribution(sample: &Sample) -> Vec<(f64, f64)> {
    let Some(writes) = &sample.writes else { return Vec::new() };
    let all: u64 = writes.latency_buckets.iter().map(|bucket| bucket.count).sum();
    let share = |count: u64| count as f64 * 100.0 / all as f64;
    let mut shares: Vec<(f64, f64)> = Vec::new();
    for bucket in &writes.latency_buckets {
        let millis = bucket.to_micros / 1_000.0;
        let (before, after) = (millis / LatencyBucket::WIDTH, shares.last().map(|(last, _)| last * LatencyBucket::WIDTH));
        // Empty buckets are drawn at zero.
        match after {
            Some(after) if after > before * 1.01 => {}
            Some(after) => shares.extend([(after, 0.0), (before, 0.0)]),
            None => shares.push((before, 0.0)),
        }
        shares.push((millis, share(bucket.count)));
    }
    shares.extend(shares.last().map(|(last, _)| (last * LatencyBucket::WIDTH, 0.0)));
    shares
}

/// Acknowledgements over time around the kill.
fn timeline(sample: &Sample) -> Vec<(f64, f64)> {
    let Some(failover) = &sample.failover else { return Vec::new() };
    // The last bin is incomplete.
    let bins = failover.acknowledged.iter().enumerate().take(failover.acknowledged.len().saturating_sub(1));
    let at = |bin: usize| (bin as f64 * failover.bin_millis as f64 - failover.killed_at_millis) / 1_000.0;
    bins.map(|(bin, count)| (at(bin), *count as f64)).filter(|(seconds, _)| *seconds >= -1.0).collect()
}

impl Plot {
    fn svg(&self) -> Result<String> {
        let mut svg = String::new();
        {
            let area = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
            let [x, y] = [self.range(|(x, _)| *x), self.range(|(_, y)| *y)];
            let from_zero = |(_, high): (f64, f64)| 0.0..(high * 1.05).max(1.0);
            let apart = |(low, high): (f64, f64)| (low / 1.3)..(high * 1.3);
            let drawn = match (self.logarithmic_x, self.logarithmic_y) {
                (true, true) => self.draw(&area, apart(x).log_scale(), apart(y).log_scale()),
                (true, false) => self.draw(&area, apart(x).log_scale(), from_zero(y)),
                _ => self.draw(&area, x.0..x.1.max(x.0 + 1.0), from_zero(y)),
            };
            drawn.map_err(|error| anyhow!("draw {}: {error}", self.name))?;
            area.present().map_err(|error| anyhow!("draw {}: {error}", self.name))?;
        }
        Ok(svg)
    }

    fn range(&self, of: impl Fn(&(f64, f64)) -> f64) -> (f64, f64) {
        let values = || self.lines.iter().flat_map(|line| &line.points).map(&of);
        (values().fold(f64::INFINITY, f64::min), values().fold(f64::NEG_INFINITY, f64::max))
    }

    fn draw<X, Y, B>(&self, area: &DrawingArea<B, Shift>, x: X, y: Y) -> Result<(), DrawingAreaErrorKind<B::ErrorType>>
    where
        B: DrawingBackend,
        X: AsRangedCoord<Value = f64>,
        Y: AsRangedCoord<Value = f64>,
        X::CoordDescType: ValueFormatter<f64>,
        Y::CoordDescType: ValueFormatter<f64>,
    {
        area.fill(&WHITE)?;
        let mut chart = ChartBuilder::on(area)
            .caption(self.title, ("sans-serif", 18))
            .margin(12)
            .margin_right(LEGEND_WIDTH + 14)
            .x_label_area_size(40)
            .y_label_area_size(72)
            .build_cartesian_2d(x, y)?;
        let axis = |value: &f64| axis(*value);
        chart
            .configure_mesh()
            .x_desc(self.x)
            .y_desc(self.y)
            .x_label_formatter(&axis)
            .y_label_formatter(&axis)
            .light_line_style(TRANSPARENT)
            .bold_line_style(BLACK.mix(0.12))
            .draw()?;
        for (index, line) in (0..).zip(&self.lines) {
            let style = line.color.stroke_width(2);
            chart.draw_series(LineSeries::new(line.points.iter().copied(), style))?;
            let (x, y) = (SIZE.0 as i32 - LEGEND_WIDTH, 48 + index * 20);
            area.draw(&PathElement::new([(x, y), (x + 16, y)], style))?;
            area.draw(&Text::new(line.title.as_str(), (x + 22, y - 6), ("sans-serif", 13)))?;
        }
        Ok(())
    }
}

/// Formats an axis label without trailing zeros.
fn axis(value: f64) -> String {
    let text = number(value);
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.').to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::comparison::tests::report;

    #[test]
    fn plots_have_one_series_per_system_with_data() {
        let drawn = draw(&report(), "cairn").expect("drawable");
        let names: Vec<_> = drawn.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["throughput.svg", "latency-p99.svg", "cpu.svg", "latency.svg", "failover.svg"]);
        for (name, svg) in &drawn {
            assert!(svg.starts_with("<svg") && svg.trim_end().ends_with("</svg>"), "{name}");
            assert!(svg.contains("Cairn") && !svg.contains("Third"), "{name}");
            assert!(svg.len() < 40_000, "{name} has {} bytes", svg.len());
            assert_eq!(svg.contains("Other"), name != "failover.svg", "{name}");
        }
    }

    #[test]
    fn timeline_starts_a_second_before_the_kill_and_omits_the_last_bin() {
        let report = report();
        let sample = last(&report, Point::Failover, "cairn").expect("a failover sample");
        assert_eq!(timeline(sample), [(-0.05, 10.0), (0.0, 0.0), (0.05, 0.0)]);
    }

    #[test]
    fn latency_shares_sum_to_100_percent() {
        let report = report();
        let shares = distribution(last(&report, Point::Append128, "cairn").expect("an append sample"));
        let nonzero: Vec<_> = shares.iter().copied().filter(|(_, share)| *share > 0.0).collect();
        assert_eq!(nonzero, [(1.0, 90.0), (2.0, 10.0)]);
        let zeros: Vec<_> = shares.iter().map(|(_, share)| *share == 0.0).collect();
        assert_eq!(
            zeros,
            [true, false, true, true, false, true],
            "the series is zero between non-adjacent buckets and at both ends"
        );
        assert!(shares.is_sorted_by(|left, right| left.0 <= right.0 * 1.01), "{shares:?}");
    }

    #[test]
    fn axis_labels_have_no_trailing_zeros() {
        assert_eq!([axis(0.0), axis(10.0), axis(1_000.0), axis(0.5)], ["0", "10", "1,000", "0.5"]);
    }
}
