// Keep the cluster page up to date by polling for its live section and patching the DOM in place.
// Reusing existing nodes preserves the focus, the text selection and open <details> elements.
"use strict";
{
    const POLL_INTERVAL_MS = 2000;
    const FETCH_TIMEOUT_MS = 6000;
    const page = document.querySelector(".raft-cluster");
    let timer = null;
    let isFetching = false;

    function keyOf(node) {
        return `${node.nodeName} ${node.dataset?.key ?? node.classList?.[0] ?? ""}`;
    }

    function patch(current, updated) {
        if (current.nodeType !== Node.ELEMENT_NODE) {
            if (current.nodeValue !== updated.nodeValue) current.nodeValue = updated.nodeValue;
            return;
        }
        const names = new Set([...current.getAttributeNames(), ...updated.getAttributeNames()]);
        for (const name of names) {
            const value = updated.getAttribute(name);
            if (name === "open" || value === current.getAttribute(name)) continue;
            if (value === null) current.removeAttribute(name);
            else current.setAttribute(name, value);
        }
        patchChildren(current, updated);
    }

    // Match elements by key and never move them, because an element loses focus when it is moved.
    function patchChildren(current, updated) {
        let next = current.firstChild;
        for (const child of [...updated.childNodes]) {
            const key = keyOf(child);
            let match = next;
            if (child.nodeType === Node.ELEMENT_NODE) {
                while (match && keyOf(match) !== key) match = match.nextSibling;
            }
            if (match && keyOf(match) === key) {
                while (next !== match) next = removeAndGetNext(next);
                next = match.nextSibling;
                patch(match, child);
            } else {
                current.insertBefore(child, next);
            }
        }
        while (next) next = removeAndGetNext(next);
    }

    function removeAndGetNext(node) {
        const next = node.nextSibling;
        node.remove();
        return next;
    }

    function setState(state) {
        page.dataset.state = state;
        for (const notice of page.querySelectorAll("[data-notice]")) {
            notice.hidden = notice.dataset.notice !== state;
        }
    }

    async function update() {
        const response = await fetch(location.search ? `${location.search}&live` : "?live", {
            redirect: "manual",
            signal: AbortSignal.timeout(FETCH_TIMEOUT_MS),
        });
        if (response.type === "opaqueredirect" || [401, 403].includes(response.status)) {
            return "logged-out";
        }
        const parsed = new DOMParser().parseFromString(await response.text(), "text/html");
        const updated = response.ok ? parsed.getElementById("raft-live") : null;
        if (!updated) return "stale";
        patch(document.getElementById("raft-live"), updated);
        return "live";
    }

    async function poll() {
        clearTimeout(timer);
        if (isFetching) return;
        if (document.hidden) {
            if (page.dataset.state === "live") setState("paused");
            return;
        }
        isFetching = true;
        setState(await update().catch(() => "stale"));
        isFetching = false;
        timer = setTimeout(poll, POLL_INTERVAL_MS);
    }

    document.addEventListener("visibilitychange", poll);
    setState("live");
    timer = setTimeout(poll, POLL_INTERVAL_MS);
}
