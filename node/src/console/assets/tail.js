// The live tail of a journal, and the visitor's place in it. Sequence numbers are BigInts, because they go up to 2^63.

import { decorate, fetchPage, poll } from "./console.js";

const INTERVAL_MS = 1000;
const ROWS_MAX = 100;
const NUMBER_MAX = 2n ** 63n - 1n;

const button = document.getElementById("live");
const list = document.getElementById("events");
const older = document.getElementById("older");
const news = document.getElementById("news");
let isPaused = false;

const numberOf = (row) => BigInt(row.dataset.number);
const pageOf = (bounds) => `journal?${new URLSearchParams({ id: new URLSearchParams(location.search).get("id"), ...bounds })}`;
const openRows = () => list.querySelectorAll(".event[open]");
// Only the newest page has the button. An event that is being read must not move away.
const isLive = () => button !== null && !isPaused && openRows().length === 0;

function showState() {
  button?.setAttribute("aria-pressed", isLive());
  button?.replaceChildren(isLive() ? "Live" : "Paused");
  if (isLive()) news.hidden = true;
}

// Marks a row, or none, and keeps it in the address, so that Back and a reload return to it.
function mark(row) {
  list.querySelector("[aria-current]")?.removeAttribute("aria-current");
  row?.setAttribute("aria-current", "true");
  const here = new URL(location);
  if (row) here.searchParams.set("at", row.dataset.number);
  else here.searchParams.delete("at");
  here.searchParams.delete("time");
  // The newest page may have outgrown its range, and an older page without one would become the newest.
  if (button) for (const bound of ["from", "to"]) here.searchParams.delete(bound);
  else if (!here.searchParams.has("from")) here.searchParams.set("to", list.firstElementChild.dataset.number);
  history.replaceState(null, "", here);
  // On return the row is elsewhere in the page.
  history.scrollRestoration = row ? "manual" : "auto";
}

function announce(fresh) {
  const highest = BigInt(fresh.getElementById("events").dataset.highest);
  const text = `New events, up to ${highest.toLocaleString("en")}`;
  if (news.textContent !== text) news.textContent = text;
  news.hidden = isLive() || highest <= BigInt(list.dataset.highest);
}

function address() {
  // A paused page asks for no events, and still notices repairs and the end of access.
  const bounds = isLive() ? { from: BigInt(list.dataset.highest) + 1n, to: NUMBER_MAX } : { to: 0 };
  return { url: pageOf(bounds), wantsEvents: isLive() };
}

function show(fresh) {
  const { children, dataset } = fresh.getElementById("events");
  const rows = [...children];
  decorate(fresh);
  // It may have been written by now.
  if (rows.length > 0) document.getElementById("absent")?.remove();
  for (const row of rows) row.classList.add("new");
  // If more arrived than fit in a page, the old rows would hide a gap.
  if (fresh.getElementById("older").hidden) {
    list.prepend(...rows);
  } else {
    list.replaceChildren(...rows);
    older.hidden = false;
  }
  while (list.children.length > ROWS_MAX) {
    list.lastElementChild.remove();
    older.hidden = false;
  }
  if (list.lastElementChild) older.querySelector("[rel=next]").href = pageOf({ to: numberOf(list.lastElementChild) - 1n });
  list.dataset.highest = dataset.highest;
}

// After a deletion or a repair. It changes only the rows that differ, so the visitor's place is kept.
async function readAgain() {
  const rows = [...list.children];
  if (rows.length === 0) return;
  const [current, oldest] = [new Map(), numberOf(rows.at(-1))];
  let [to, hasOlder] = [numberOf(rows[0]), true];
  while (hasOlder && to >= oldest) {
    const page = await fetchPage(pageOf({ to }));
    for (const row of page.getElementById("events").children) {
      current.set(numberOf(row), row);
      to = numberOf(row) - 1n;
    }
    hasOlder = !page.getElementById("older").hidden;
  }
  older.hidden = !hasOlder && to + 1n >= oldest;
  for (const row of rows) {
    const fresh = current.get(numberOf(row));
    if (!fresh) {
      row.remove();
      continue;
    }
    decorate(fresh);
    if (fresh.textContent === row.textContent) continue;
    // The element stays, because a new one that is open would move the mark.
    row.className = fresh.className;
    row.replaceChildren(...fresh.childNodes);
  }
  showState();
}

async function onPage(fresh) {
  const { past } = fresh.getElementById("events").dataset;
  if (request.wantsEvents && isLive()) show(fresh);
  else announce(fresh);
  if (past !== list.dataset.past) await readAgain();
  list.dataset.past = past;
}

function onToggle({ target }) {
  if (target.open) mark(target);
  else if (target.hasAttribute("aria-current")) mark(openRows()[0]);
  showState();
}

list.addEventListener("toggle", onToggle, true);
list.querySelector("[aria-current]")?.scrollIntoView({ block: "center" });
button?.addEventListener("click", () => {
  isPaused = isLive();
  for (const row of openRows()) row.open = false;
  showState();
});
button?.removeAttribute("hidden");
showState();

let request;
const next = () => {
  request = address();
  return request.url;
};
poll(INTERVAL_MS, next, onPage);
