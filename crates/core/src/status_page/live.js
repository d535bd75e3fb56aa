// Keeps the page current. It fetches the page again at a fixed interval.
const REFRESH_INTERVAL_MS = 3000;
// The server waits for several seconds if a node hangs.
const REQUEST_TIMEOUT_MS = 8000;
let isRefreshing = false;
let isRefreshQueued = false;

// Changes only what differs, which preserves the focus, the selection and the position of a screen reader.
function patch(current, desired) {
  if (current.nodeName !== desired.nodeName || current.id !== desired.id) {
    current.replaceWith(desired);
    return;
  }
  if (current.nodeType === Node.TEXT_NODE) {
    if (current.data !== desired.data) current.data = desired.data;
    return;
  }
  for (const name of current.getAttributeNames()) {
    if (!desired.hasAttribute(name)) current.removeAttribute(name);
  }
  for (const { name, value } of desired.attributes) {
    if (current.getAttribute(name) !== value) current.setAttribute(name, value);
  }
  const children = [...desired.childNodes];
  while (current.childNodes.length > children.length) current.lastChild.remove();
  children.forEach((child, index) => {
    if (index < current.childNodes.length) patch(current.childNodes[index], child);
    else current.append(child);
  });
}

function show(page) {
  for (const details of document.querySelectorAll("details[open]")) {
    page.getElementById(details.id)?.setAttribute("open", "");
  }
  // A node's row is replaced when the order of the rows changes.
  const focusedId = document.activeElement?.closest("details")?.id;
  for (const selector of ["#top-bar", "main"]) {
    patch(document.querySelector(selector), page.querySelector(selector));
  }
  if (focusedId) document.getElementById(focusedId)?.firstChild.focus({ preventScroll: true });
  document.title = page.title;
}

async function refresh() {
  if (document.hidden) return;
  if (isRefreshing) {
    isRefreshQueued = true;
    return;
  }
  isRefreshing = true;
  try {
    const response = await fetch(location.pathname, { signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    if (!response.ok) throw new Error(response.statusText);
    show(new DOMParser().parseFromString(await response.text(), "text/html"));
    document.body.classList.remove("offline");
  } catch {
    document.body.classList.add("offline");
    document.title = "Not responding";
  }
  isRefreshing = false;
  if (isRefreshQueued) {
    isRefreshQueued = false;
    refresh();
  }
}

// A saved copy of the page has no server.
if (location.protocol !== "file:") {
  document.addEventListener("visibilitychange", refresh);
  setInterval(refresh, REFRESH_INTERVAL_MS);
}
