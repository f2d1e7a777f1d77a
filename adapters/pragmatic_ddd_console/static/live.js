// Updates the page in place. A reload would lose the focus and the typed text.
"use strict";

const TIMEOUT_MS = 35_000; // longer than the server's own timeout
const WAIT_PER_READ = 10; // so that a slow page uses the database for a tenth of the time at most

// Two nodes with the same key are about the same thing. Rows, links and forms must not be matched
// by position, or the focus could end up on the action for another event.
function keyOf(node) {
  if (!(node instanceof Element)) return node.nodeName;
  if (node.matches("a")) return `a ${node.getAttribute("href")}`;
  if (node.matches("form")) return `form ${node.getAttribute("action")} ${node.querySelector("button")?.textContent}`;
  if (node.matches("section")) return `section ${node.querySelector("h2")?.textContent}`;
  if (node.matches("tr, li, p")) {
    const links = Array.from(node.querySelectorAll("a.name, a.id"), keyOf);
    return `${node.nodeName} ${node.role} ${links.join() || node.querySelector("a")?.getAttribute("href")}`;
  }
  return `${node.nodeName} ${node.getAttribute("name")} ${node.getAttribute("class")}`;
}

function patch(shown, fresh) {
  if (!(shown instanceof Element)) {
    if (shown.nodeValue !== fresh.nodeValue) shown.nodeValue = fresh.nodeValue;
    return;
  }
  for (const name of new Set([...shown.getAttributeNames(), ...fresh.getAttributeNames()])) {
    const value = fresh.getAttribute(name);
    if (name === "open" || value === shown.getAttribute(name)) continue; // the operator sets "open"
    if (value === null) shown.removeAttribute(name);
    else shown.setAttribute(name, value);
  }
  const unmatched = Map.groupBy(shown.childNodes, keyOf);
  const children = [...fresh.childNodes].map((child) => {
    const match = unmatched.get(keyOf(child))?.shift();
    if (match) patch(match, child);
    return match ?? child;
  });
  for (const child of [...unmatched.values()].flat()) child.remove();
  let next = shown.firstChild;
  for (const child of children) {
    // A node that is moved loses the focus, so the others move around it.
    if (child === next || child.contains(document.activeElement)) next = child.nextSibling;
    else shown.insertBefore(child, next);
  }
}

async function read() {
  const options = { redirect: "error", signal: AbortSignal.timeout(TIMEOUT_MS) };
  const response = await fetch(location.href, options).catch(() => {
    throw new Error("The console cannot be reached, or you must sign in again.");
  });
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  if (!response.ok || !page.getElementById("content")) {
    const problem = page.querySelector("[role=alert]")?.textContent;
    throw new Error(problem || `The response has the status ${response.status}.`);
  }
  return page;
}

async function follow(seconds) {
  let readMs = 0;
  while (seconds) {
    const waitMs = Math.max(seconds * 1000, readMs * WAIT_PER_READ);
    await new Promise((resolve) => setTimeout(resolve, waitMs));
    const startedAt = performance.now();
    try {
      const page = await read();
      readMs = performance.now() - startedAt;
      document.title = page.title;
      patch(document.body, page.body);
      seconds = page.querySelector("script[data-seconds]")?.dataset.seconds;
    } catch (error) {
      readMs = 0; // a timeout must not delay the recovery
      const alert = document.querySelector("[role=alert]");
      const text = `This page is out of date, and keeps trying to update. ${error.message}`;
      if (alert.textContent !== text) alert.textContent = text;
      document.body.classList.add("stale");
    }
  }
}

follow(document.currentScript.dataset.seconds);
