// Keeps the cluster page up to date: fetches its changing part, and patches what differs.
// Nodes that stay keep their focus, their selection and whether they are open.
"use strict";
{
    const INTERVAL_MS = 2000;
    const PATIENCE_MS = 6000;
    const page = document.querySelector(".raft-cluster");
    let timer = null;
    let isFetching = false;

    function keyOf(node) {
        return `${node.nodeName} ${node.dataset?.key ?? node.classList?.[0] ?? ""}`;
    }

    function patch(old, fresh) {
        if (old.nodeType !== Node.ELEMENT_NODE) {
            if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
            return;
        }
        for (const name of new Set([...old.getAttributeNames(), ...fresh.getAttributeNames()])) {
            const value = fresh.getAttribute(name);
            if (name === "open" || value === old.getAttribute(name)) continue;
            if (value === null) old.removeAttribute(name);
            else old.setAttribute(name, value);
        }
        patchChildren(old, fresh);
    }

    // Elements are matched first and never moved, since moving one takes its focus away.
    function patchChildren(old, fresh) {
        let next = old.firstChild;
        for (const child of [...fresh.childNodes]) {
            const key = keyOf(child);
            let match = next;
            if (child.nodeType === Node.ELEMENT_NODE) {
                while (match && keyOf(match) !== key) match = match.nextSibling;
            }
            if (match && keyOf(match) === key) {
                while (next !== match) next = removeAndGoOn(next);
                next = match.nextSibling;
                patch(match, child);
            } else {
                old.insertBefore(child, next);
            }
        }
        while (next) next = removeAndGoOn(next);
    }

    function removeAndGoOn(node) {
        const next = node.nextSibling;
        node.remove();
        return next;
    }

    function show(state) {
        page.dataset.state = state;
        for (const notice of page.querySelectorAll("[data-notice]")) {
            notice.hidden = notice.dataset.notice !== state;
        }
    }

    async function update() {
        const response = await fetch(location.search ? `${location.search}&live` : "?live", {
            redirect: "manual",
            signal: AbortSignal.timeout(PATIENCE_MS),
        });
        if (response.type === "opaqueredirect" || [401, 403].includes(response.status)) {
            return "logged-out";
        }
        const answer = new DOMParser().parseFromString(await response.text(), "text/html");
        const fresh = response.ok && answer.getElementById("raft-live");
        if (!fresh) return "stale";
        patch(document.getElementById("raft-live"), fresh);
        return "live";
    }

    async function poll() {
        clearTimeout(timer);
        if (isFetching) return;
        if (document.hidden) {
            if (page.dataset.state === "live") show("paused");
            return;
        }
        isFetching = true;
        show(await update().catch(() => "stale"));
        isFetching = false;
        timer = setTimeout(poll, INTERVAL_MS);
    }

    document.addEventListener("visibilitychange", poll);
    show("live");
    timer = setTimeout(poll, INTERVAL_MS);
}
