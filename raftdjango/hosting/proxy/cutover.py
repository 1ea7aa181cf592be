"""Hold requests during a cutover, and show the maintenance page.

A held request is not sent to the web server's socket, because after a timeout nobody would know
whether the application has seen it. Instead, Caddy sends an empty probe to itself. It drops the
probe's connection for as long as the marker file exists, and retries until the time is up.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.remote.proxy_config import HOLD_PATH
from raftdjango.hosting.proxy.handlers import (
    DISCONNECT,
    JSON,
    RERAISE,
    attempt,
    file_exists,
    respond,
    reverse_proxy,
    route,
    set_variables,
    subroute,
)
from raftdjango.middleware.maintenance_page import MAINTENANCE_HEADERS, MAINTENANCE_PAGE

if TYPE_CHECKING:
    from raftdjango.hosting.proxy.options import Proxy

RETRY_INTERVAL = "250ms"


def is_holding(proxy: Proxy) -> JSON:
    """Return a matcher for the time in which new requests must wait."""
    return file_exists(proxy.holding_file)


def is_in_maintenance(proxy: Proxy) -> JSON:
    """Return a matcher for the time in which the web server must get no visitors."""
    return file_exists(proxy.maintenance_file)


def maintenance_page() -> JSON:
    """Return the handler that sends the maintenance page."""
    return respond(503, MAINTENANCE_PAGE, MAINTENANCE_HEADERS)


def probe_route(proxy: Proxy) -> JSON:
    """Return the route that answers the probes of held requests."""
    answer = subroute(route(DISCONNECT, when=is_holding(proxy)), route(respond(204)))
    return route(answer, when={"path": [HOLD_PATH]})


def hold_route(proxy: Proxy) -> JSON:
    """Return a route that waits for the end of any hold, or else sends the maintenance page."""
    probe = reverse_proxy(
        f"{proxy.loopback_address}:{proxy.http_port if proxy.domains else proxy.port}",
        transport={},
        # With the method GET, Caddy leaves the visitor's body unread.
        rewrite={"method": "GET", "uri": f"{HOLD_PATH}?"},
        headers={"request": {"delete": ["Connection", "Upgrade", "Expect"]}},
        load_balancing={"try_duration": f"{proxy.hold_s}s", "try_interval": RETRY_INTERVAL},
        handle_response=[{"routes": [route(set_variables(released="yes"))]}],
    )
    # The probe continues with the following routes, so their errors arrive here too.
    on_error = [route(RERAISE, when={"vars": {"released": ["yes"]}}), route(maintenance_page())]
    return route(attempt(probe, *on_error), when=is_holding(proxy))
