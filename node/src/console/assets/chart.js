// A line chart of the last few minutes, with its current values.

import { element } from "./console.js";

// The charts show at least the first and at most the second of these spans.
const [SECONDS_MIN, SECONDS_MAX] = [30, 300];
export const COLOURS = 6;
const HEIGHT = 132;
// Each unit's seconds and symbol, and the seconds from which it is used.
const TIME_UNITS = [
  [86400, "d", 172800],
  [3600, "h", 7200],
  [60, "min", 120],
  [1, "s", 1],
  [0.001, "ms", -Infinity],
];

const style = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
const digits = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
export const formatCount = (count) => (count < 100 ? digits.format(count) : Math.round(count).toLocaleString("en"));
export const formatCountTick = compact.format;
export function formatSeconds(seconds) {
  const [size, unit] = TIME_UNITS.find(([, , from]) => seconds >= from);
  return `${digits.format(seconds / size)} ${unit}`;
}
const formatAge = (seconds) => (seconds === 0 ? "now" : seconds % 60 === 0 ? `−${-seconds / 60} min` : `−${-seconds} s`);

export class Chart {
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

  // `values` maps the label of each series to its value, or to null if there is none. Only `labels` are drawn.
  add(seconds, values, labels = [...values.keys()]) {
    if (!this.figure) return;
    this.points = this.points.filter((point) => point.seconds < seconds && seconds - point.seconds <= SECONDS_MAX);
    this.points.push({ seconds, values });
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
