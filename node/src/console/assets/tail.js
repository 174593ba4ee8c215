// The live tail of a journal. Sequence numbers are BigInts, because they go up to 2^63.

import { decorate, poll } from "./console.js";

const INTERVAL_MS = 1000;
const ROWS_MAX = 100;
const NUMBER_MAX = 2n ** 63n - 1n;

const button = document.getElementById("live");
const list = document.getElementById("events");
const older = document.getElementById("older");
let isLive = true;
// After a deletion the rows are read again, instead of being added to.
let startsAgain = false;

function setLive(value) {
  isLive = value;
  button.setAttribute("aria-pressed", value);
  button.textContent = value ? "Live" : "Paused";
}

function address() {
  const query = new URLSearchParams({ id: new URLSearchParams(location.search).get("id"), to: NUMBER_MAX });
  // A paused page asks for no events, and still notices when access ends.
  if (!isLive) query.set("to", 0);
  else if (!startsAgain) query.set("from", BigInt(list.dataset.highest) + 1n);
  return { url: `journal?${query}`, wantsEvents: isLive };
}

function show(fresh) {
  const { children, dataset } = fresh.getElementById("events");
  const freshOlder = fresh.getElementById("older");
  const rows = [...children];
  decorate(fresh);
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

// Only the newest page has the button.
if (button) {
  button.hidden = false;
  button.addEventListener("click", () => setLive(!isLive));
  // An event that is being read must not move away.
  list.addEventListener("toggle", (event) => event.target.open && setLive(false), true);
  let request;
  const next = () => {
    request = address();
    return request.url;
  };
  poll(INTERVAL_MS, next, (fresh) => request.wantsEvents && isLive && show(fresh));
}
