"""Decide what the application is told about a visitor's address and scheme.

Each server first removes the headers that its client is not trusted to send. After that, the
request's headers are passed on as they are, also through a peer's proxy.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.hosting.proxy.handlers import JSON, header_values, route, set_variables

if TYPE_CHECKING:
    from raftdjango.hosting.proxy.options import Proxy

REMOTE_HEADER = "X-Raftdjango-Remote"
"""The address that connected to the first proxy."""
ALL_ADDRESSES = ["0.0.0.0/0", "::/0"]
FORWARDED_HEADERS = ["Forwarded", "X-Forwarded-*", "X-Real-Ip"]
CLIENT_ADDRESS = "{http.request.remote.host}"


def from_visitor(proxy: Proxy) -> list[JSON]:
    """Return the routes that prepare a request that has arrived over HTTPS."""
    routes = [*_keep_only_trusted_address(proxy), *_describe_client("https")]
    if proxy.ssl_header:
        routes.append(route(_set_header(*proxy.ssl_header)))
    return routes


def _keep_only_trusted_address(proxy: Proxy) -> list[JSON]:
    """Return routes that remove the forwarded headers, except for the address that a CDN added.

    A CDN passes on most of a visitor's headers, so only the last item of `X-Forwarded-For` is
    reliable. That holds even if the item is one of the CDN's own addresses, because the CDN's other
    customers can send requests from there.
    """
    remove = route(_remove_forwarded_headers(proxy))
    if not proxy.trusted_networks:
        return [remove]
    earlier_items = {"X-Forwarded-For": [{"search_regexp": r"^.*,\s*", "replace": ""}]}
    is_trusted = {
        "remote_ip": {"ranges": proxy.trusted_networks},
        "header": {"X-Forwarded-For": ["*"]},
    }
    save = set_variables(is_trusted="yes", forwarded_for=_header("X-Forwarded-For"))
    restore = route(
        _set_header("X-Forwarded-For", "{http.vars.forwarded_for}"),
        {"handler": "headers", "request": {"replace": earlier_items}},
        when={"vars": {"is_trusted": ["yes"]}},
    )
    return [route(save, when=is_trusted), remove, restore]


def from_balancer(proxy: Proxy) -> list[JSON]:
    """Return the routes that prepare a request that has arrived on the load balancer's port."""
    is_trusted = {"remote_ip": {"ranges": proxy.balancer or []}}
    routes = [route(_remove_forwarded_headers(proxy), unless=is_trusted)]
    # gunicorn rejects a request in which one of these headers contradicts X-Forwarded-Proto.
    for name, value in (("X-Forwarded-Ssl", "on"), ("X-Forwarded-Protocol", "ssl")):
        matcher = {"header": {name: [value], "X-Forwarded-Proto": None}}
        routes.append(route(_set_header("X-Forwarded-Proto", "https"), when=matcher))
    return routes + _describe_client("http")


def from_peer() -> list[JSON]:
    """Return the routes that prepare a request that another machine has passed on."""
    return [route(set_variables(remote=_header(REMOTE_HEADER)))]


def upstream_options(extra_headers: dict[str, str] | None = None) -> JSON:
    """Return the options with which a `reverse_proxy` handler passes the headers on."""
    # These are set last, so that a visitor cannot remove them by listing them in `Connection`.
    headers = {
        "Host": "{http.request.hostport}",
        "X-Forwarded-For": _header("X-Forwarded-For"),
        "X-Forwarded-Proto": _header("X-Forwarded-Proto"),
        REMOTE_HEADER: "{http.vars.remote}",
        **(extra_headers or {}),
    }
    return {
        "trusted_proxies": ALL_ADDRESSES,
        # WSGI cannot distinguish an underscore from a hyphen. Also, gunicorn accepts the header
        # SCRIPT_NAME from any client of a Unix socket.
        "headers": {"request": {"set": header_values(headers), "delete": ["*_*"]}},
    }


def _describe_client(scheme: str) -> list[JSON]:
    routes = [route(set_variables(remote=CLIENT_ADDRESS))]
    for name, default in (("X-Forwarded-For", CLIENT_ADDRESS), ("X-Forwarded-Proto", scheme)):
        routes.append(route(_set_header(name, default), when={"header": {name: None}}))
    return routes


def _remove_forwarded_headers(proxy: Proxy) -> JSON:
    names = list(FORWARDED_HEADERS)
    if proxy.ssl_header:
        names.append(proxy.ssl_header[0])
    return {"handler": "headers", "request": {"delete": names}}


def _set_header(name: str, value: str) -> JSON:
    return {"handler": "headers", "request": {"set": {name: [value]}}}


def _header(name: str) -> str:
    return f"{{http.request.header.{name}}}"
