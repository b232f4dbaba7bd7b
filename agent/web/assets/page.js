// Keeps a page up to date. The server sends the changed fragments of the page's HTML as server-sent events.
// Every page also works without this script.
"use strict";

// The server sends an event at least once a second. After this long without an event, the page marks its
// content as unknown.
const SILENCE_TIMEOUT_MS = 2400;
// A browser opens only six connections to a server. So only a tab that holds one of these Web Locks keeps its
// connection open, and the other tabs poll once a second.
const STREAM_LOCKS = ["stream 1", "stream 2", "stream 3"];
const POLL_INTERVAL_MS = 1000;
const root = document.documentElement;
let eventSource;
let fragments = [];
let lastEventAt = performance.now();
let lastVerdict;
let isLeaving = false;
let mayStream = !navigator.locks;
let pollTimer;

// Makes the children of `old` match those of `fresh`. Only nodes that differ are changed, which preserves the
// focus, the selection, typed text and expanded <details> elements.
function patchChildren(old, fresh) {
  const newChildren = [...fresh.childNodes];
  newChildren.forEach((node, index) => {
    const existing = old.childNodes[index];
    if (!existing) {
      old.append(node);
    } else if (existing.nodeName !== node.nodeName) {
      existing.replaceWith(node);
    } else if (node.nodeType !== Node.ELEMENT_NODE) {
      if (existing.data !== node.data) existing.data = node.data;
    } else if (!existing.isEqualNode(node)) {
      for (const { name } of [...existing.attributes]) {
        if (!(name === "open" && existing.wasToggled) && !node.hasAttribute(name)) existing.removeAttribute(name);
      }
      for (const { name, value } of node.attributes) {
        if (name === "open" && existing.wasToggled) continue;
        if (existing.getAttribute(name) !== value) existing.setAttribute(name, value);
      }
      patchChildren(existing, node);
    }
  });
  while (old.childNodes.length > newChildren.length) old.lastChild.remove();
}

function connect() {
  isLeaving = false;
  eventSource?.close();
  // Browsers delay the timers of hidden tabs, so the pause between two polls must not count as silence from
  // the server.
  if (pollTimer && !root.classList.contains("lost")) lastEventAt = performance.now();
  pollTimer = clearTimeout(pollTimer);
  eventSource = new EventSource(location.href);
  eventSource.onmessage = ({ data }) => {
    const { title, count, changed } = JSON.parse(data);
    lastEventAt = performance.now();
    if (!mayStream) {
      eventSource.close();
      pollTimer = setTimeout(connect, POLL_INTERVAL_MS);
    }
    if (count === fragments.length && Object.keys(changed).length === 0 && !root.classList.contains("lost")) return;
    Object.assign(fragments, changed).length = count;
    const fresh = document.createElement("template");
    fresh.innerHTML = fragments.join("");
    // `localise` is defined in time.js, which may have failed to load.
    window.localise?.(fresh.content);
    patchChildren(document.body, fresh.content);
    document.title = title;
    root.classList.remove("lost");
  };
  // The browser reconnects automatically, unless it has received an error response.
  eventSource.onerror = () => eventSource.readyState === EventSource.CLOSED && !isLeaving && handleRefusal();
}

// Reloads the page after a 4xx status, so that the user sees the server's error page. Otherwise reconnects: a
// reload while the server restarts would show a proxy's error page, which never refreshes itself.
async function handleRefusal() {
  const response = await fetch(location.href, { method: "HEAD" }).catch(() => undefined);
  if (response?.status >= 400 && response.status < 500) location.reload();
  else setTimeout(connect, POLL_INTERVAL_MS);
}

// Waits for one of the STREAM_LOCKS, and holds it for as long as this page is open.
function acquireStreamLock() {
  const otherRequests = new AbortController();
  for (const name of navigator.locks ? STREAM_LOCKS : []) {
    const holdLock = () => {
      if (mayStream) return undefined;
      mayStream = true;
      otherRequests.abort();
      return new Promise(() => {});
    };
    navigator.locks.request(name, { signal: otherRequests.signal }, holdLock).catch(() => {});
  }
}

function createElement(name, className, text) {
  return Object.assign(document.createElement(name), { className, textContent: text });
}

function checkConnection() {
  const silentMs = performance.now() - lastEventAt;
  if (silentMs < SILENCE_TIMEOUT_MS || pollTimer) return;
  const verdict = document.querySelector(".verdict[data-now]");
  if (!root.classList.contains("lost")) {
    root.classList.add("lost");
    lastVerdict = document.title;
    document.title = "Unknown";
    for (const value of document.querySelectorAll(".value")) value.prepend(createElement("span", "s gone", "unknown"), " was ");
    document.querySelector(".beat p").textContent = "Connection lost. This page may be out of date.";
  }
  const age = silentMs < 120000 ? `${Math.floor(silentMs / 1000)} s` : `${Math.floor(silentMs / 60000)} min`;
  if (verdict) {
    const heading = createElement("h1", "", "Unknown ");
    heading.append(createElement("small", "", `for ${age}`));
    verdict.className = "verdict gone";
    verdict.replaceChildren(heading, createElement("p", "", `The web server is not responding. Last known state: ${lastVerdict}`));
  }
}

root.classList.add("live");
acquireStreamLock();
connect();
setInterval(checkConnection, 250);
// A connection can break without an error event, so reconnect periodically while no events arrive.
setInterval(() => root.classList.contains("lost") && connect(), 10000);
document.addEventListener("visibilitychange", () => !document.hidden && connect());
addEventListener("click", ({ target }) => Object.assign(target.closest("summary")?.parentNode ?? {}, { wasToggled: true }));
// A browser may close the connection when the user follows a link.
addEventListener("beforeunload", () => (isLeaving = true));
document.querySelector(".find input")?.addEventListener("input", ({ target }) => {
  history.replaceState(null, "", `?${new URLSearchParams({ name: target.value })}`);
  connect();
});
