// Keeps the page current. It fetches the page again at a fixed interval.
const REFRESH_INTERVAL_MS = 3000;
// The server waits for several seconds if a node hangs.
const REQUEST_TIMEOUT_MS = 8000;
// Time without an update from which the page says its age, as it must after a phone has slept.
const STALE_AFTER_MS = 15000;
const AGE_UNITS = [["d", 86400], ["h", 3600], ["min", 60], ["s", 1]];
// A saved copy of the page has no server. Otherwise only the browser's clock counts, because the server's may differ.
const isSaved = location.protocol === "file:";
let updatedAt = isSaved ? Date.parse(document.getElementById("stale").dataset.time) : Date.now();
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

function showAge() {
  const age = Date.now() - updatedAt;
  const seconds = Math.max(1, Math.floor(age / 1000));
  const [unit, length] = AGE_UNITS.find(([, length]) => seconds >= length);
  document.getElementById("stale-age").textContent = `${Math.floor(seconds / length)} ${unit}`;
  const classes = document.body.classList;
  classes.toggle("stale", age >= STALE_AFTER_MS || classes.contains("offline"));
}

async function refresh() {
  showAge();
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
    updatedAt = Date.now();
    document.body.classList.remove("offline");
  } catch {
    document.body.classList.add("offline");
    document.title = "Not responding";
  }
  showAge();
  isRefreshing = false;
  if (isRefreshQueued) {
    isRefreshQueued = false;
    refresh();
  }
}

if (isSaved) {
  showAge();
} else {
  document.addEventListener("visibilitychange", refresh);
  setInterval(refresh, REFRESH_INTERVAL_MS);
}
