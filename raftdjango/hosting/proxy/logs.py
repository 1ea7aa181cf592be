"""Configure Caddy's error log and access log so that they contain no credentials.

Caddy itself hides only four standard headers. Any header or query parameter can hold a credential,
so the logs omit them all. A token in a path can be recognized only by its appearance.

The access log has its own files. In the journal, a flood of requests would displace the messages of
the other services.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.remote.proxy_config import HOLD_PATH
from raftdjango.hosting.proxy.handlers import JSON, route
from raftdjango.hosting.proxy.routing import IDENTITY_PATH, PEER_PATH
from raftdjango.middleware.health import HEALTH_PATH, WRITABLE_PATH

if TYPE_CHECKING:
    from raftdjango.hosting.proxy.options import Proxy

ACCESS_LOGGER = "http.log.access"
HEALTH_CHECK_LOGGER = "http.handlers.reverse_proxy.health_checker"
"""This logger would write several lines per second for as long as a machine is down."""
ROTATION = {"roll_size_mb": 20, "roll_keep": 4, "roll_keep_days": 30, "roll_gzip": False}
HEADER_BYTES_MAX = 64 * 1024
"""With the default of 1 MB, a hundred long URLs would displace the whole access log."""
UNLOGGED_PATHS = [HEALTH_PATH, WRITABLE_PATH, IDENTITY_PATH, PEER_PATH, HOLD_PATH]
TOKEN_PATTERNS = [
    r"[A-Za-z0-9]{20}",
    r"[0-9a-f-]{16}",  # A hexadecimal number or a UUID.
    r"[A-Z][\w-]{15}|[\w-]{15}[A-Z]",  # Base64, which differs from a slug by its capital letters.
]
SECRET_PATTERN = rf"(\?).*|[^/?]*(?:{'|'.join(TOKEN_PATTERNS)})[^/?]*"
"""Matches the query string, and each path segment that looks like a token."""


def logging_config(proxy: Proxy) -> JSON:
    """Return the configuration of the logs. The default log goes to the journal."""
    logs = {"default": {"exclude": [HEALTH_CHECK_LOGGER, ACCESS_LOGGER], "encoder": _encoder()}}
    if proxy.access_log:
        logs["access"] = {
            "include": [ACCESS_LOGGER],
            "encoder": _encoder(),
            "writer": {"output": "file", "filename": str(proxy.access_log_file), **ROTATION},
        }
    return {"logs": logs}


def server_options(proxy: Proxy) -> JSON:
    """Return the options that make a server write to the access log, if that log is enabled."""
    return {"logs": {}, "max_header_bytes": HEADER_BYTES_MAX} if proxy.access_log else {}


def access_routes(proxy: Proxy) -> list[JSON]:
    """Return the routes that add the visitor's address to the access log, and omit the probes."""
    if not proxy.access_log:
        return []
    # The user id is the only field of an entry that a route can set in Caddy 2.6.
    record_visitor = {
        "handler": "map",
        "source": "{http.request.header.X-Forwarded-For}",
        "destinations": ["{http.auth.user.id}"],
        "mappings": [{"input_regexp": r"(?:^|[, ])([0-9A-Fa-f.:\[\]]+)$", "outputs": ["${1}"]}],
    }
    # The name of this variable depends on the version of Caddy.
    skip = {"handler": "vars", "skip_log": True, "log_skip": True}
    return [route(record_visitor), route(skip, when={"path": UNLOGGED_PATHS})]


def _encoder() -> JSON:
    omitted = ["request>headers", "request>tls", "request>remote_port", "resp_headers"]
    return {
        "format": "filter",
        "wrap": {"format": "json"},
        "fields": {
            **{name: {"filter": "delete"} for name in omitted},
            "request>uri": {"filter": "regexp", "regexp": SECRET_PATTERN, "value": "${1}[hidden]"},
            "user_id": {"filter": "rename", "name": "visitor"},
        },
    }
