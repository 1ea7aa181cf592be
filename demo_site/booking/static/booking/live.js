// Keeps an event's seating plan up to date. The server (live.py) only reports that something has
// changed. This script then fetches the page again and replaces the elements that differ.
"use strict";

(() => {
  const { changes } = document.currentScript.dataset;
  let { index } = document.currentScript.dataset;
  let stream = null;
  let isFetching = false;
  let isStale = false;

  // Leave unchanged elements in place to preserve the visitor's seat selection and keyboard focus.
  function replaceIfChanged(current, updated) {
    if (current && updated && !current.isEqualNode(updated)) current.replaceWith(updated);
  }

  function updateFrom(page) {
    const plan = document.querySelector(".plan");
    const seats = [...page.querySelectorAll(".plan .seat")];
    const currentSeats = [...plan.children];
    seats.forEach((seat, position) => {
      if (currentSeats[position]) {
        replaceIfChanged(currentSeats[position], seat);
      } else {
        plan.append(seat);
      }
    });
    currentSeats.slice(seats.length).forEach((seat) => seat.remove());
    for (const selector of ["main .left", "main .order"]) {
      replaceIfChanged(document.querySelector(selector), page.querySelector(selector));
    }
  }

  async function refresh() {
    isStale = true;
    if (isFetching) return;
    isFetching = true;
    while (isStale) {
      isStale = false;
      try {
        const response = await fetch(location.pathname, { cache: "no-store" });
        if (response.status >= 500) throw new Error(response.statusText);
        if (response.ok) {
          updateFrom(new DOMParser().parseFromString(await response.text(), "text/html"));
        }
      } catch {
        isStale = true;
        await new Promise((resolve) => setTimeout(resolve, 2000));
      }
    }
    isFetching = false;
  }

  // Browsers allow only six connections per host, so close the stream while the tab is hidden.
  function updateStream() {
    stream?.close();
    if (document.hidden) return;
    stream = new EventSource(`${changes}?after=${index}`);
    stream.onmessage = (message) => {
      index = message.lastEventId;
      refresh();
    };
  }

  document.addEventListener("visibilitychange", updateStream);
  updateStream();
})();
