// Keeps a page up to date. The server sends the page's HTML again and again, and each page works without this script.
"use strict";

// The server says something each second, and the page has to show a silence before the third one is over.
const SILENCE_MS = 2400;
const root = document.documentElement;
let source;
let parts = [];
let heard = performance.now();
let lastVerdict;
let isLeaving = false;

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
        if (name !== "open" && !node.hasAttribute(name)) there.removeAttribute(name);
      }
      for (const { name, value } of node.attributes) {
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
  source = new EventSource(location.href);
  source.onmessage = ({ data }) => {
    const { title, count, changed } = JSON.parse(data);
    heard = performance.now();
    if (count === parts.length && Object.keys(changed).length === 0 && !root.classList.contains("lost")) return;
    Object.assign(parts, changed).length = count;
    const fresh = document.createElement("template");
    fresh.innerHTML = parts.join("");
    adopt(document.body, fresh.content);
    document.title = title;
    root.classList.remove("lost");
  };
  // The browser connects again by itself, unless the server has refused. Then the server's own page says why.
  source.onerror = () => source.readyState === EventSource.CLOSED && !isLeaving && location.reload();
}

function element(name, className, text) {
  return Object.assign(document.createElement(name), { className, textContent: text });
}

function showSilence() {
  const silentMs = performance.now() - heard;
  if (silentMs < SILENCE_MS) return;
  const verdict = document.querySelector(".verdict[data-now]");
  if (!root.classList.contains("lost")) {
    root.classList.add("lost");
    lastVerdict = document.title;
    document.title = "Unknown";
    for (const value of document.querySelectorAll(".value")) value.prepend(element("span", "s gone", "unknown"), " was ");
    document.querySelector(".beat p").textContent = "No update. All that this page shows is unknown now.";
  }
  const age = silentMs < 120000 ? `${Math.floor(silentMs / 1000)} s` : `${Math.floor(silentMs / 60000)} min`;
  for (const seen of document.querySelectorAll(".seen")) seen.textContent = `over ${age} ago`;
  if (verdict) {
    const heading = element("h1", "", "Unknown ");
    heading.append(element("small", "", `for ${age}`));
    verdict.className = "verdict gone";
    verdict.replaceChildren(heading, element("p", "", `This page gets no answer from its server. It said last: ${lastVerdict}`));
  }
}

root.classList.add("live");
connect();
setInterval(showSilence, 250);
// A connection that has broken silently would never tell.
setInterval(() => root.classList.contains("lost") && connect(), 10000);
document.addEventListener("visibilitychange", () => !document.hidden && connect());
// A browser may close the connection when the user follows a link.
addEventListener("beforeunload", () => (isLeaving = true));
document.querySelector(".find input")?.addEventListener("input", ({ target }) => {
  history.replaceState(null, "", `?${new URLSearchParams({ name: target.value })}`);
  connect();
});
