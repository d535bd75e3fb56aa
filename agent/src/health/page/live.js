// Keeps the page current: fetches it again on every event and at a fixed interval, and replaces its content. Without
// this script the page shows the state at the time of the request.
const REFRESH_INTERVAL_MS = 3000;
// The agent needs up to four seconds to gather the streams while a server hangs.
const REQUEST_TIMEOUT_MS = 5000;
let isRefreshing = false;
let isRefreshQueued = false;
let eventSource;

async function refresh() {
  if (document.hidden) return;
  if (isRefreshing) { isRefreshQueued = true; return; }
  isRefreshing = true;
  try {
    const response = await fetch("/", { cache: "no-store", signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    const newPage = new DOMParser().parseFromString(await response.text(), "text/html");
    const oldMain = document.querySelector("main");
    const newMain = newPage.querySelector("main");
    for (const oldDetails of oldMain.querySelectorAll("details")) {
      const newDetails = newMain.querySelector(`#${CSS.escape(oldDetails.id)}`);
      if (newDetails && oldDetails.dataset.touched) { newDetails.open = oldDetails.open; newDetails.dataset.touched = "1"; }
    }
    // Do not replace the content while text is selected, because the user may be about to copy it.
    const hasSelection = !getSelection().isCollapsed && oldMain.contains(getSelection().anchorNode);
    if (oldMain.innerHTML !== newMain.innerHTML && !hasSelection) {
      const scrollOffsets = [...oldMain.querySelectorAll(".scrollable")].map((element) => element.scrollLeft);
      const focusable = ".scrollable, summary";
      const focusIndex = [...oldMain.querySelectorAll(focusable)].indexOf(document.activeElement);
      oldMain.replaceWith(document.adoptNode(newMain));
      newMain.querySelectorAll(".scrollable").forEach((element, n) => { element.scrollLeft = scrollOffsets[n] ?? 0; });
      if (focusIndex >= 0) newMain.querySelectorAll(focusable)[focusIndex]?.focus({ preventScroll: true });
    }
    document.title = newPage.title;
    document.body.classList.remove("offline");
  } catch {
    document.body.classList.add("offline");
  }
  isRefreshing = false;
  if (isRefreshQueued) { isRefreshQueued = false; refresh(); }
}

// Browsers allow only a few connections per host, so a hidden page closes its event stream.
function subscribe() {
  eventSource?.close();
  eventSource = document.hidden ? undefined : new EventSource("/events?follow");
  if (eventSource) eventSource.onmessage = refresh;
}

document.addEventListener("click", (event) => {
  const details = event.target.closest("summary")?.parentElement;
  if (details) details.dataset.touched = "1";
});
document.addEventListener("visibilitychange", () => { subscribe(); refresh(); });
subscribe();
setInterval(refresh, REFRESH_INTERVAL_MS);
