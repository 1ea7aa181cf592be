// Keeps the bar of machines up to date by polling the server (machines.py). If the page is
// only a notice of an outage, this script reloads it when the outage ends.
"use strict";

(() => {
  const POLL_INTERVAL_MS = 500;
  const TIMEOUT_MS = 5000;
  const { url } = document.currentScript.dataset;
  const bar = document.querySelector(".machines .wrap");
  let shownHtml = null;
  let hasSeenOutage = false;

  function reloadAfterOutage() {
    if (!document.querySelector("[data-reload-after-outage]")) return;
    const isUp = bar.querySelector("[aria-current][data-state=up]");
    if (!isUp || !bar.querySelector("[data-leader]")) {
      hasSeenOutage = true;
    } else if (hasSeenOutage) {
      hasSeenOutage = false;
      location.reload();
    }
  }

  async function refresh() {
    try {
      const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
      if (!response.ok) throw new Error(response.statusText);
      const html = await response.text();
      // Leave an unchanged bar in place to preserve the keyboard focus.
      if (html !== shownHtml) bar.innerHTML = html;
      shownHtml = html;
      bar.classList.remove("stale");
    } catch {
      shownHtml = null;
      bar.classList.add("stale");
      bar.querySelector("p").textContent = "This website is not responding. Try another machine.";
    }
  }

  async function poll() {
    if (!document.hidden) await refresh();
    reloadAfterOutage();
    setTimeout(poll, POLL_INTERVAL_MS);
  }

  reloadAfterOutage();
  setTimeout(poll, POLL_INTERVAL_MS);
})();
