// Refreshes the page of the consumer groups, and charts their lag.

import { Chart, COLOURS, COUNT, TIME } from "./chart.js";
import { poll } from "./console.js";

const INTERVAL_MS = 2000;

const events = new Chart("lag-events", COUNT);
const time = new Chart("lag-time", TIME);
// The largest lag in events that this page has seen of each group. Choosing by the current one would make the lines come and go.
const peaks = new Map();
let shown = [];

function record(page) {
  const { seconds, lags } = JSON.parse(page.getElementById("charts").dataset.sample);
  for (const [name, count] of lags) peaks.set(name, Math.max(count, peaks.get(name) ?? 0));
  // Without any group, as during a failover, the lines get a gap.
  if (lags.length > 0) {
    const names = lags.map(([name]) => name).sort((one, other) => peaks.get(other) - peaks.get(one));
    shown = names.slice(0, COLOURS).sort();
  }
  document.getElementById("charts").hidden = shown.length === 0;
  if (shown.length === 0) return;
  events.add(seconds, new Map(lags.map(([name, count]) => [name, count])), shown);
  time.add(seconds, new Map(lags.map(([name, , millis]) => [name, millis / 1000])), shown);
}

record(document);
poll(INTERVAL_MS, () => location.href, record);
