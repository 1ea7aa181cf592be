// Keeps an event's seating plan up to date. The server (live.py) sends the parts of the page that
// can change, and this script replaces the elements that differ.
"use strict";

(() => {
  const RECONNECT_DELAY_MS = 2000;
  const { changes } = document.currentScript.dataset;
  let stream = null;
  let reconnectTimer = null;
  let latest = null;

  // Never drop what the visitor has chosen, or the form would book something else without notice.
  // If the choice is no longer available, the server rejects the whole order and says why.
  function holdsChoice(element) {
    return element.querySelector("input:checked, option:checked:not([value=''])") !== null;
  }

  // Leave unchanged elements in place to preserve the keyboard focus.
  function update(current, updated) {
    if (!holdsChoice(current) && !current.isEqualNode(updated)) {
      current.replaceWith(updated.cloneNode(true));
    }
  }

  function show() {
    if (!latest) return;
    const plan = document.querySelector(".plan");
    const seats = [...latest.querySelectorAll(".plan .seat")];
    const currentSeats = [...plan.children];
    plan.append(...seats.slice(currentSeats.length).map((seat) => seat.cloneNode(true)));
    currentSeats.forEach((current, position) => {
      const updated = seats[position];
      if (holdsChoice(current)) {
        current.classList.toggle("taken", !updated || updated.matches(".taken"));
      } else if (updated) {
        update(current, updated);
      } else {
        current.hidden = true; // The event has fewer seats now. Keep the others in their positions.
      }
    });
    for (const selector of [".left", ".order"]) {
      update(document.querySelector(`main ${selector}`), latest.querySelector(selector));
    }
  }

  // Browsers allow only six connections per host, so close the stream while the tab is hidden.
  function connect() {
    clearTimeout(reconnectTimer);
    stream?.close();
    if (document.hidden) return;
    stream = new EventSource(changes);
    stream.onmessage = (message) => {
      latest = new DOMParser().parseFromString(JSON.parse(message.data), "text/html");
      show();
    };
    // The browser reconnects by itself when a stream ends, but not after an error such as a 503.
    stream.onerror = () => {
      if (stream.readyState !== EventSource.CLOSED) return;
      reconnectTimer = setTimeout(connect, RECONNECT_DELAY_MS);
    };
  }

  document.addEventListener("change", show);
  document.addEventListener("visibilitychange", connect);
  connect();
})();
