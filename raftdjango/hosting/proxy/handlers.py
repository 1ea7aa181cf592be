"""Build the elements of Caddy's JSON configuration.

Caddy tries a list of routes in order. A route whose matchers all accept the request runs its
handlers. Unless a handler responds, Caddy then continues with the next route. Text in braces is a
placeholder, which Caddy replaces for each request.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pathlib import Path

JSON = dict[str, Any]

RERAISE = {
    "handler": "error",
    "status_code": "{http.error.status_code}",
    # Caddy 2.6 replaces no placeholders in this text, so it cannot include the original error.
    "error": "The request got no response. For the reason, read the web servers' journals.",
}
"""A handler that fails with the status of the error that is being handled."""
DISCONNECT = {"handler": "static_response", "abort": True}
"""A handler that sends no response at all. Only then does Caddy retry a probe."""


def route(*handlers: JSON, when: JSON | None = None, unless: JSON | None = None) -> JSON:
    """Return a route for the requests that match `when` and don't match `unless`."""
    matchers = dict(when or {})
    if unless:
        matchers["not"] = [unless]
    return {"match": [matchers] if matchers else [], "handle": list(handlers)}


def subroute(*routes: JSON) -> JSON:
    """Return a handler that tries the given routes."""
    return {"handler": "subroute", "routes": list(routes)}


def attempt(handler: JSON, *on_error: JSON) -> JSON:
    """Return a handler that continues with the routes in `on_error` if `handler` fails.

    If `handler` continues with the next route, Caddy catches the errors of that route too. Unless
    `on_error` then responds or fails, Caddy runs that route a second time.
    """
    return {**subroute(route(handler)), "errors": {"routes": list(on_error)}}


def set_variables(**values: str) -> JSON:
    """Return a handler that sets the placeholders `{http.vars.NAME}`."""
    return {"handler": "vars", **values}


def header_values(headers: dict[str, str]) -> dict[str, list[str]]:
    """Return the headers in Caddy's format, in which each header has a list of values."""
    return {name: [value] for name, value in headers.items()}


def respond(status: int, body: str = "", headers: dict[str, str] | None = None) -> JSON:
    """Return a handler that sends a fixed response."""
    return {
        "handler": "static_response",
        "status_code": status,
        "body": body,
        "headers": header_values({"Cache-Control": "no-store", **(headers or {})}),
    }


def respond_with_json(status: int, data: JSON) -> JSON:
    """Return a handler that sends a fixed JSON object."""
    return respond(status, json.dumps(data), {"Content-Type": "application/json"})


def reverse_proxy(*addresses: str, transport: JSON, **options: Any) -> JSON:
    """Return a handler that sends the request to one of the addresses."""
    defaults = {
        "protocol": "http",
        "versions": ["1.1"],
        "compression": False,
        # A restarting server closes its idle connections. A request on such a connection would
        # fail, or Go's HTTP client would resend it although the application may have seen it.
        "keep_alive": {"enabled": False},
    }
    return {
        "handler": "reverse_proxy",
        "upstreams": [{"dial": address} for address in addresses],
        "transport": defaults | transport,
        **options,
    }


def file_exists(path: Path) -> JSON:
    """Return a matcher for the time in which a marker file exists."""
    return {"file": {"root": str(path.parent), "try_files": [path.name]}}
