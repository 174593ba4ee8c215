// The live tail of a journal, and the visitor's place in it. Sequence numbers are BigInts, because they go up to 2^63.

import { decorate, poll } from "./console.js";

const INTERVAL_MS = 1000;
const ROWS_MAX = 100;
const NUMBER_MAX = 2n ** 63n - 1n;

const button = document.getElementById("live");
const list = document.getElementById("events");
const older = document.getElementById("older");
const news = document.getElementById("news");
let isPaused = false;
// After a deletion the rows are read again, instead of being added to.
let startsAgain = false;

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
  const query = new URLSearchParams({ id: new URLSearchParams(location.search).get("id"), to: NUMBER_MAX });
  // A paused page asks for no events, and still notices when access ends.
  if (!isLive()) query.set("to", 0);
  else if (!startsAgain) query.set("from", BigInt(list.dataset.highest) + 1n);
  return { url: `journal?${query}`, wantsEvents: isLive() };
}

function show(fresh) {
  const { children, dataset } = fresh.getElementById("events");
  const freshOlder = fresh.getElementById("older");
  const rows = [...children];
  decorate(fresh);
  // It may have been written by now.
  if (rows.length > 0) document.getElementById("absent")?.remove();
  for (const row of rows) row.classList.add("new");
  // If more arrived than fit in a page, the old rows would hide a gap.
  if (startsAgain || !freshOlder.hidden) {
    list.replaceChildren(...rows);
    older.hidden = freshOlder.hidden;
  } else {
    list.prepend(...rows);
  }
  while (list.children.length > ROWS_MAX) {
    list.lastElementChild.remove();
    older.hidden = false;
  }
  if (list.lastElementChild) {
    const link = older.querySelector("[rel=next]");
    const target = new URL(link.href);
    target.searchParams.set("to", BigInt(list.lastElementChild.dataset.number) - 1n);
    link.href = target;
  }
  startsAgain = !startsAgain && dataset.deletions !== list.dataset.deletions;
  Object.assign(list.dataset, dataset);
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
poll(INTERVAL_MS, next, (fresh) => (request.wantsEvents && isLive() ? show(fresh) : announce(fresh)));
