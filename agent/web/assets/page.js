// Keeps a page up to date. The server sends the page's HTML again and again, and each page works without this script.
"use strict";

// The server says something each second, and the page has to show a silence before the third one is over.
const SILENCE_MS = 2400;
// A browser opens only six connections to a server. So only three tabs keep one open, and the others ask once a second.
const STREAMS = ["stream 1", "stream 2", "stream 3"];
const ASK_MS = 1000;
const root = document.documentElement;
let source;
let parts = [];
let heard = performance.now();
let lastVerdict;
let isLeaving = false;
let mayStream = !navigator.locks;
let pause;

// Changes only what differs, so that the focus, a selection, typed text and an open list stay.
function adopt(old, fresh) {
  const wanted = [...fresh.childNodes];
  wanted.forEach((node, at) => {
    const there = old.childNodes[at];
    if (!there) {
      old.append(node);
    } else if (there.nodeName !== node.nodeName) {
      there.replaceWith(node);
    } else if (node.nodeType !== Node.ELEMENT_NODE) {
      if (there.data !== node.data) there.data = node.data;
    } else if (!there.isEqualNode(node)) {
      for (const { name } of [...there.attributes]) {
        if (!(name === "open" && there.wasToggled) && !node.hasAttribute(name)) there.removeAttribute(name);
      }
      for (const { name, value } of node.attributes) {
        if (name === "open" && there.wasToggled) continue;
        if (there.getAttribute(name) !== value) there.setAttribute(name, value);
      }
      adopt(there, node);
    }
  });
  while (old.childNodes.length > wanted.length) old.lastChild.remove();
}

function connect() {
  isLeaving = false;
  source?.close();
  // The browser wakes a hidden tab late. That does not mean that the server is silent.
  if (pause && !root.classList.contains("lost")) heard = performance.now();
  pause = clearTimeout(pause);
  source = new EventSource(location.href);
  source.onmessage = ({ data }) => {
    const { title, count, changed } = JSON.parse(data);
    heard = performance.now();
    if (!mayStream) {
      source.close();
      pause = setTimeout(connect, ASK_MS);
    }
    if (count === parts.length && Object.keys(changed).length === 0 && !root.classList.contains("lost")) return;
    Object.assign(parts, changed).length = count;
    const fresh = document.createElement("template");
    fresh.innerHTML = parts.join("");
    // The request for the other script may have failed.
    window.localise?.(fresh.content);
    adopt(document.body, fresh.content);
    document.title = title;
    root.classList.remove("lost");
  };
  // The browser connects again by itself, unless it was refused.
  source.onerror = () => source.readyState === EventSource.CLOSED && !isLeaving && afterRefusal();
}

// The server's own page says why it refuses. That of a proxy, while the server restarts, would stay for ever.
async function afterRefusal() {
  const answer = await fetch(location.href, { method: "HEAD" }).catch(() => undefined);
  if (answer?.status >= 400 && answer.status < 500) location.reload();
  else setTimeout(connect, ASK_MS);
}

// Waits for one of the places, and keeps it for as long as this page is open.
function awaitStream() {
  const others = new AbortController();
  for (const name of navigator.locks ? STREAMS : []) {
    const keep = () => {
      if (mayStream) return undefined;
      mayStream = true;
      others.abort();
      return new Promise(() => {});
    };
    navigator.locks.request(name, { signal: others.signal }, keep).catch(() => {});
  }
}

function element(name, className, text) {
  return Object.assign(document.createElement(name), { className, textContent: text });
}

function showSilence() {
  const silentMs = performance.now() - heard;
  if (silentMs < SILENCE_MS || pause) return;
  const verdict = document.querySelector(".verdict[data-now]");
  if (!root.classList.contains("lost")) {
    root.classList.add("lost");
    lastVerdict = document.title;
    document.title = "Unknown";
    for (const value of document.querySelectorAll(".value")) value.prepend(element("span", "s gone", "unknown"), " was ");
    document.querySelector(".beat p").textContent = "No update. All that this page shows is unknown now.";
  }
  const age = silentMs < 120000 ? `${Math.floor(silentMs / 1000)} s` : `${Math.floor(silentMs / 60000)} min`;
  if (verdict) {
    const heading = element("h1", "", "Unknown ");
    heading.append(element("small", "", `for ${age}`));
    verdict.className = "verdict gone";
    verdict.replaceChildren(heading, element("p", "", `This page gets no answer from its server. It said last: ${lastVerdict}`));
  }
}

root.classList.add("live");
awaitStream();
connect();
setInterval(showSilence, 250);
// A connection that has broken silently would never tell.
setInterval(() => root.classList.contains("lost") && connect(), 10000);
document.addEventListener("visibilitychange", () => !document.hidden && connect());
addEventListener("click", ({ target }) => Object.assign(target.closest("summary")?.parentNode ?? {}, { wasToggled: true }));
// A browser may close the connection when the user follows a link.
addEventListener("beforeunload", () => (isLeaving = true));
document.querySelector(".find input")?.addEventListener("input", ({ target }) => {
  history.replaceState(null, "", `?${new URLSearchParams({ name: target.value })}`);
  connect();
});
