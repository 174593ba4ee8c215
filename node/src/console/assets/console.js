// Shared by all pages: decorates payloads, and keeps a page live. Data enters the document only as text, or as the server's markup.

const JSON_TOKEN = /("(?:[^"\\]|\\.)*(?:"|\\?$))(:)?|(-?\d[\d.eE+-]*|true|false|null)/g;
// Larger payloads stay plain, because each token becomes an element.
const HIGHLIGHT_CHARACTERS_MAX = 40000;
const REQUEST_TIMEOUT_MS = 8000;

export function element(name, className, text) {
  const made = document.createElement(name);
  made.className = className;
  made.textContent = text;
  return made;
}

export async function fetchPage(address) {
  const response = await fetch(address, { signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
  // Access has ended. The reloaded page says why, and shows no data.
  if (response.status === 401 || response.status === 403) location.reload();
  if (!response.ok) throw new Error(`status ${response.status}`);
  return new DOMParser().parseFromString(await response.text(), "text/html");
}

// A row shows less of a payload than its event's own page.
async function mostOf(payload) {
  const row = payload.closest(".event");
  if (!row || !payload.matches(".truncated")) return payload;
  const page = await fetchPage(row.querySelector("a.whole").href);
  return page.querySelectorAll(".payload")[[...row.querySelectorAll(".payload")].indexOf(payload)];
}

// Browsers offer the clipboard only over TLS and on loopback.
function addCopyButton(payload) {
  const label = payload.matches(".truncated:not(.event *)") ? "Copy the start" : "Copy";
  const button = element("button", "button small copy", label);
  button.addEventListener("click", async () => {
    try {
      const source = await mostOf(payload);
      await navigator.clipboard.writeText(source.querySelector("code").textContent);
      button.textContent = source.matches(".truncated") ? "Only the start was copied" : "Copied";
    } catch (error) {
      console.debug("cannot copy the payload", error);
      button.textContent = "Copy failed";
    }
  });
  button.addEventListener("blur", () => button.replaceChildren(label));
  payload.querySelector("figcaption").append(button);
}

export function decorate(root) {
  if (navigator.clipboard) root.querySelectorAll(".payload").forEach(addCopyButton);
  for (const code of root.querySelectorAll("code.json")) {
    const text = code.textContent;
    if (text.length > HIGHLIGHT_CHARACTERS_MAX) continue;
    const parts = document.createDocumentFragment();
    let end = 0;
    for (const match of text.matchAll(JSON_TOKEN)) {
      const [, string, colon, literal] = match;
      const kind = colon ? "key" : string ? "string" : "literal";
      parts.append(text.slice(end, match.index), element("span", kind, string ?? literal));
      end = match.index + (string ?? literal).length;
    }
    parts.append(text.slice(end));
    code.replaceChildren(parts);
  }
}

// Makes `old` equal to `fresh` by changing only what differs, so that a selection of other text survives.
function patch(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeName !== fresh.nodeName) return old.replaceWith(fresh);
  if (old.nodeType !== Node.ELEMENT_NODE) return old.replaceData(0, old.length, fresh.data);
  for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) old.setAttribute(name, value);
  const [before, after] = [[...old.childNodes], [...fresh.childNodes]];
  for (const [index, child] of after.entries()) {
    if (before[index]) patch(before[index], child);
    else old.append(child);
  }
  for (const surplus of before.slice(after.length)) surplus.remove();
}

// Resolves after the interval, or as soon as the tab is shown or hidden.
function nextTurn(intervalMs) {
  return new Promise((resolve) => {
    document.onvisibilitychange = resolve;
    setTimeout(resolve, intervalMs);
  });
}

// Fetches `address()` again and again while the tab is visible, updates the live regions, and passes the fetched document on.
export async function poll(intervalMs, address, onPage) {
  for (;;) {
    await nextTurn(intervalMs);
    if (document.hidden) continue;
    let isCurrent = false;
    try {
      const fresh = await fetchPage(address());
      for (const region of document.querySelectorAll("[data-live]")) patch(region, fresh.getElementById(region.id));
      await onPage(fresh);
      isCurrent = true;
    } catch (error) {
      console.debug("cannot refresh the page", error);
      // The last known states may no longer be true.
      for (const state of document.querySelectorAll("#health .pill, .node .pill, #groups .pill")) {
        state.replaceWith(element("span", "pill unknown", "Unknown"));
      }
    }
    document.getElementById("offline").hidden = isCurrent;
    document.body.classList.toggle("offline", !isCurrent);
  }
}

decorate(document);
