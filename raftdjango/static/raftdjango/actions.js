// Make a double click on one of the cluster page's buttons count as a single click.
"use strict";
{
    const DOWNLOAD_PAUSE_MS = 3000;

    // The second click may land on the next page, where it could even confirm an action.
    document.addEventListener("click", (event) => {
        if (event.detail > 1 && event.target.closest(".raft-button")) event.preventDefault();
    });

    const form = document.querySelector(".raft-confirm form");
    if (form) {
        // Don't disable the button, because the browser would then omit its value.
        const setBusy = (isBusy) => {
            form.ariaBusy = String(isBusy);
            form.querySelector(".raft-working").hidden = !isBusy;
        };
        form.addEventListener("submit", (event) => {
            if (form.ariaBusy === "true") {
                event.preventDefault();
                return;
            }
            setBusy(true);
            // A download leaves this page open, and no event announces it.
            if (form.elements.verb.value === "backup") setTimeout(setBusy, DOWNLOAD_PAUSE_MS, false);
        });
        window.addEventListener("pageshow", (event) => {
            if (event.persisted) setBusy(false);
        });
    }
}
