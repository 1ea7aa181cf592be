"""Serve the static files from the first directory that has the requested file.

A request for a missing file goes to the application, which may serve other URLs with that prefix.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.ops.proxy.handlers import JSON, header_values, route, subroute

if TYPE_CHECKING:
    from raftdjango.ops.proxy.options import Proxy

HEADERS = {
    "Cache-Control": "public, max-age=60",
    # Browsers load fonts from a CDN's domain only if the response has this header.
    "Access-Control-Allow-Origin": "*",
    "X-Content-Type-Options": "nosniff",
}
IMMUTABLE_HEADERS = {"Cache-Control": "public, max-age=31536000, immutable"}
HASHED_NAME_PATTERN = r"\.[0-9a-f]{12}\.\w+$"
"""Matches the names that `ManifestStaticFilesStorage` gives to files."""


def static_routes(proxy: Proxy) -> list[JSON]:
    """Return the routes that serve the files below `STATIC_URL`."""
    if not proxy.static_directories:
        return []
    prefix = proxy.static_url.rstrip("/")
    matchers = {
        "method": ["GET", "HEAD"],
        "path_regexp": {"name": "static", "pattern": f"^{_escape(prefix)}(/.*[^/])$"},
    }
    routes = [_serve_from(directory, prefix) for directory in proxy.static_directories]
    return [route(subroute(*routes), when=matchers)]


def _serve_from(directory: str, prefix: str) -> JSON:
    # Count the segments, because the prefix may be percent-encoded in several ways.
    prefix_pattern = "^" + "/+[^/]+" * prefix.count("/")
    is_hashed = {"path_regexp": {"pattern": HASHED_NAME_PATTERN}}
    return route(
        {"handler": "rewrite", "path_regexp": [{"find": prefix_pattern, "replace": ""}]},
        _set_headers(HEADERS),
        subroute(route(_set_headers(IMMUTABLE_HEADERS), when=is_hashed)),
        {
            "handler": "file_server",
            "root": directory,
            "canonical_uris": False,
            "precompressed": {"br": {}, "gzip": {}},
            "precompressed_order": ["br", "gzip"],
        },
        when={"file": {"root": directory, "try_files": ["{http.regexp.static.1}"]}},
    )


def _set_headers(headers: dict[str, str]) -> JSON:
    return {"handler": "headers", "response": {"set": header_values(headers)}}


def _escape(text: str) -> str:
    """Escape text for Go's regular expressions."""
    return "".join(f"\\{char}" if char in r"\.+*?()|[]{}^$" else char for char in text)
