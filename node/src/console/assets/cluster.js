// Refreshes the cluster page, and draws its charts from the differences between the counters of consecutive pages.

import { Chart, COUNT, TIME } from "./chart.js";
import { poll } from "./console.js";

const INTERVAL_MS = 2000;
// After a longer gap, such as in a hidden tab, an average would mislead.
const GAP_SECONDS_MAX = 15;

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

const appends = new Chart("appends", COUNT);
const latency = new Chart("latency", TIME);
const syncs = new Chart("syncs", TIME);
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
