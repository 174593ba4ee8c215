// A line chart of the last few minutes, with its current values.

import { element } from "./console.js";

// The charts show at least the first and at most the second of these spans.
const [SECONDS_MIN, SECONDS_MAX] = [30, 300];
export const COLOURS = 6;
const HEIGHT = 132;
// After a tap, the value that it chose is shown this long. A finger does not leave a chart as a mouse does.
const TAP_MS = 3000;
// Each unit's seconds and symbol.
const TIME_UNITS = [
  [86400, "d"],
  [3600, "h"],
  [60, "min"],
  [1, "s"],
  [0.001, "ms"],
];
const decades = (...exponents) => exponents.flatMap((exponent) => [1, 2, 5].map((digit) => Number(`${digit}e${exponent}`)));
// The distances between the ticks of a time axis, in seconds. Each is a round number of its unit.
const TIME_STEPS = [
  ...decades(-6, -5, -4, -3, -2, -1),
  ...[1, 60].flatMap((unit) => [1, 2, 5, 10, 15, 30].map((count) => count * unit)),
  ...[1, 2, 3, 6, 12].map((hours) => hours * 3600),
  ...decades(0, 1, 2, 3, 4).map((days) => days * 86400),
];

const style = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
const digits = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const unitOf = (seconds) => TIME_UNITS.find(([size]) => seconds >= size) ?? TIME_UNITS.at(-1);
const inUnit = (seconds, [size, symbol]) => `${digits.format(seconds / size)} ${symbol}`;

// From a minute on, in its two largest units.
function formatSeconds(seconds) {
  const unit = unitOf(seconds);
  if (seconds < 60) return inUnit(seconds, unit);
  const [[size, symbol], [smallSize, smallSymbol]] = TIME_UNITS.slice(TIME_UNITS.indexOf(unit));
  return `${Math.floor(seconds / size).toLocaleString("en")} ${symbol} ${Math.floor((seconds % size) / smallSize)} ${smallSymbol}`;
}

// What a chart measures: the format of its values, the top of its axis while all are zero, and that axis.
export const COUNT = {
  format: (count) => (count < 100 ? digits.format(count) : Math.round(count).toLocaleString("en")),
  emptyMax: 10,
  axis: { values: (_, ticks) => ticks.map(compact.format) },
};
export const TIME = {
  format: formatSeconds,
  emptyMax: 0.01,
  axis: { incrs: TIME_STEPS, values: (_, ticks, _axis, _space, step) => ticks.map((tick) => inUnit(tick, unitOf(step))) },
};

// Long node ids are cut to their last digits, unless that makes two alike.
function shortNames(labels) {
  const names = labels.map((label) => label.replace(/^Node \d{4,}(\d{4})$/, "Node …$1"));
  return new Set(names).size === names.length ? names : labels;
}

const formatAge = (seconds) => (seconds === 0 ? "now" : seconds % 60 === 0 ? `−${-seconds / 60} min` : `−${-seconds} s`);

export class Chart {
  constructor(id, quantity) {
    Object.assign(this, { figure: document.getElementById(id), quantity, points: [], labels: [] });
    if (!this.figure) return;
    this.area = this.figure.querySelector(".plot");
    new ResizeObserver(() => this.plot?.setSize(this.size())).observe(this.area);
    this.area.addEventListener("pointerup", ({ pointerType }) => {
      clearTimeout(this.tap);
      if (pointerType !== "mouse") this.tap = setTimeout(() => this.plot?.setCursor({ left: -10, top: -10 }), TAP_MS);
    });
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
        y: { range: (_plot, _min, max) => [0, max > 0 ? max * 1.15 : this.quantity.emptyMax] },
      },
      axes: [
        { ...axis, size: 22, grid: { show: false }, incrs: [10, 30, 60, 120, 300], values: (_, at) => at.map(formatAge) },
        { ...axis, ...this.quantity.axis, size: 58, space: 26, grid: { stroke: () => style("--line"), width: 1 } },
      ],
      series: [{}, ...labels.map(line)],
    };
    this.plot = new uPlot(options, [[], ...labels.map(() => [])], this.area);
  }

  // The values under the pointer, or else the newest.
  showValues() {
    const { values } = this.points[this.plot?.cursor.idx ?? -1] ?? this.points.at(-1);
    const names = shortNames(this.labels);
    const entry = (label, index) => {
      const value = values.get(label) ?? null;
      const made = element("div", `series-${index % COLOURS}`, "");
      const name = element("span", "", names[index]);
      made.title = label;
      made.append(element("b", "", value === null ? "–" : this.quantity.format(value)), name);
      return made;
    };
    this.figure.querySelector(".reading").replaceChildren(...this.labels.map(entry));
  }
}
