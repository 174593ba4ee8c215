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

// Browsers offer the clipboard only over TLS and on loopback.
function addCopyButton(payload) {
  const button = element("button", "button small copy", "Copy");
  button.addEventListener("click", async () => {
    await navigator.clipboard.writeText(payload.querySelector("code").textContent);
    button.textContent = "Copied";
  });
  button.addEventListener("blur", () => button.replaceChildren("Copy"));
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

// Replaces the children that changed, except for those in which the user has selected text.
function updateRegions(fresh) {
  const selection = getSelection();
  for (const region of document.querySelectorAll("[data-live]")) {
    const children = [...fresh.getElementById(region.id).children];
    const old = [...region.children];
    children.forEach((child, index) => {
      const before = old[index];
      if (!before) region.append(child);
      else if (!before.isEqualNode(child) && (selection.isCollapsed || !selection.containsNode(before, true))) {
        before.replaceWith(child);
      }
    });
    for (const surplus of old.slice(children.length)) surplus.remove();
  }
}

// Fetches `address()` again and again while the tab is visible, updates the live regions, and passes the fetched document on.
export async function poll(intervalMs, address, onPage) {
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, intervalMs));
    if (document.hidden) continue;
    let isCurrent = false;
    try {
      const response = await fetch(address(), { signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
      // Access has ended. The reloaded page says why, and shows no data.
      if (response.status === 401 || response.status === 403) return location.reload();
      if (response.ok) {
        const fresh = new DOMParser().parseFromString(await response.text(), "text/html");
        updateRegions(fresh);
        onPage(fresh);
        isCurrent = true;
      }
    } catch (error) {
      console.debug("cannot refresh the page", error);
    }
    document.getElementById("offline").hidden = isCurrent;
    document.body.classList.toggle("offline", !isCurrent);
  }
}

decorate(document);
