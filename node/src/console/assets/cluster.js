// Refreshes the cluster page, and draws its charts from the differences between the counters of consecutive pages.

import { element, poll } from "./console.js";

const INTERVAL_MS = 2000;
// The charts show at least the first and at most the second of these spans.
const [SECONDS_MIN, SECONDS_MAX] = [30, 300];
// After a longer gap, such as in a hidden tab, an average would mislead.
const GAP_SECONDS_MAX = 15;
const COLOURS = 6;
const HEIGHT = 132;

const style = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
const digits = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const formatRate = (rate) => (rate < 100 ? digits.format(rate) : Math.round(rate).toLocaleString("en"));
const formatSeconds = (seconds) => (seconds < 1 ? `${digits.format(seconds * 1000)} ms` : `${digits.format(seconds)} s`);
const formatAge = (seconds) => (seconds === 0 ? "now" : seconds % 60 === 0 ? `−${-seconds / 60} min` : `−${-seconds} s`);

class Chart {
  constructor(id, formatValue, formatTick) {
    Object.assign(this, { figure: document.getElementById(id), formatValue, formatTick, points: [], labels: [] });
    if (!this.figure) return;
    this.area = this.figure.querySelector(".plot");
    new ResizeObserver(() => this.plot?.setSize(this.size())).observe(this.area);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.plot?.redraw());
  }

  size() {
    return { width: this.area.clientWidth, height: HEIGHT };
  }

  // `values` maps the label of each series to its value, or to null if there is none.
  add(seconds, values) {
    if (!this.figure) return;
    this.points = this.points.filter((point) => point.seconds < seconds && seconds - point.seconds <= SECONDS_MAX);
    this.points.push({ seconds, values });
    const labels = [...values.keys()];
    if (labels.join() !== this.labels.join()) this.create(labels);
    const series = labels.map((label) => this.points.map((point) => point.values.get(label) ?? null));
    this.plot.setData([this.points.map((point) => point.seconds - seconds), ...series]);
    this.showValues();
  }

  create(labels) {
    this.labels = labels;
    this.plot?.destroy();
    const axis = { stroke: () => style("--muted"), font: `11px ${style("--sans")}`, ticks: { show: false }, gap: 6 };
    const line = (label, index) => {
      const colour = () => style(`--series-${index % COLOURS}`);
      const fill = labels.length === 1 ? () => `${colour()}22` : undefined;
      // A point between two gaps has no line, and needs a dot.
      const lone = (plot, series) => {
        const values = plot.data[series];
        return [...values.keys()].filter((at) => values[at] !== null && (values[at - 1] ?? values[at + 1] ?? null) === null);
      };
      return { label, stroke: colour, fill, width: 2, points: { show: false, filter: lone, size: 4, fill: colour } };
    };
    const options = {
      ...this.size(),
      padding: [8, 14, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false, y: false } },
      hooks: { setCursor: [() => this.showValues()] },
      scales: {
        x: { time: false, range: () => [Math.min(-SECONDS_MIN, this.points[0].seconds - this.points.at(-1).seconds), 0] },
        y: { range: (_plot, _min, max) => [0, max > 0 ? max * 1.15 : this.formatTick === formatSeconds ? 0.01 : 10] },
      },
      axes: [
        { ...axis, size: 22, grid: { show: false }, incrs: [10, 30, 60, 120, 300], values: (_, at) => at.map(formatAge) },
        {
          ...axis,
          size: 52,
          space: 26,
          grid: { stroke: () => style("--line"), width: 1 },
          values: (_, at) => at.map(this.formatTick),
        },
      ],
      series: [{}, ...labels.map(line)],
    };
    this.plot = new uPlot(options, [[], ...labels.map(() => [])], this.area);
  }

  // The values under the pointer, or else the newest. Long node ids are cut to their last digits.
  showValues() {
    const { values } = this.points[this.plot?.cursor.idx ?? -1] ?? this.points.at(-1);
    const entry = (label, index) => {
      const value = values.get(label) ?? null;
      const made = element("div", `series-${index % COLOURS}`, "");
      const name = element("span", "", label.replace(/\d{4,}(\d{4})/, "…$1"));
      made.title = label;
      made.append(element("b", "", value === null ? "–" : this.formatValue(value)), name);
      return made;
    };
    this.figure.querySelector(".reading").replaceChildren(...this.labels.map(entry));
  }
}

// Interpolates within a bucket, as Prometheus does. `counts` are cumulative, and end with the total.
function quantile(fraction, bounds, counts) {
  const rank = fraction * (counts?.at(-1) ?? 0);
  if (rank === 0) return null;
  const at = counts.findIndex((count) => count >= rank);
  if (at >= bounds.length) return bounds.at(-1);
  const [low, below] = [bounds[at - 1] ?? 0, counts[at - 1] ?? 0];
  return low + ((bounds[at] - low) * (rank - below)) / (counts[at] - below);
}

// What a histogram gained. Null if the node was absent, or has restarted.
function gained(now, before, name) {
  if (!now || !before || now.bounds.join() !== before.bounds.join()) return null;
  const counts = now[name].map((count, at) => count - before[name][at]);
  return counts.every((count) => count >= 0) ? counts : null;
}

const appends = new Chart("appends", formatRate, compact.format);
const latency = new Chart("latency", formatSeconds, formatSeconds);
const syncs = new Chart("syncs", formatSeconds, formatSeconds);
let previous;

function record(page) {
  const sample = JSON.parse(page.getElementById("charts").dataset.sample);
  const elapsed = sample.seconds - previous?.seconds;
  const isComparable = elapsed > 0 && elapsed <= GAP_SECONDS_MAX;
  const before = new Map(isComparable ? previous.nodes : []);

  const rate = isComparable ? Math.max(0, sample.events - previous.events) / elapsed : null;
  appends.add(sample.seconds, new Map([["events per second", rate]]));

  const bounds = sample.nodes.find(([, timings]) => timings)?.[1].bounds;
  const sum = sample.nodes
    .map(([id, timings]) => (timings?.bounds.join() === bounds?.join() ? gained(timings, before.get(id), "appends") : null))
    .reduce((total, counts) => (total && counts ? total.map((count, at) => count + counts[at]) : (total ?? counts)), null);
  latency.add(sample.seconds, new Map([50, 99].map((percent) => [`p${percent}`, quantile(percent / 100, bounds, sum)])));

  const ofNode = ([id, timings]) => [`Node ${id}`, quantile(0.99, timings?.bounds, gained(timings, before.get(id), "syncs"))];
  syncs.add(sample.seconds, new Map(sample.nodes.map(ofNode)));
  previous = sample;
}

record(document);
poll(INTERVAL_MS, () => "./", record);
