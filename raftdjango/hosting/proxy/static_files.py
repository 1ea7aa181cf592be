"""Serve the static files from the first directory that has the requested file.

A request for a missing file goes to the application, which may serve other URLs with that prefix.

Only static files are compressed. The size of a compressed page can reveal the secrets in it (the
BREACH attack), so that decision is left to the project's middleware.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.hosting.proxy.handlers import JSON, header_values, respond, route, subroute

if TYPE_CHECKING:
    from raftdjango.hosting.proxy.options import Proxy

HEADERS = {
    "Cache-Control": "public, max-age=60",
    # Browsers load fonts from a CDN's domain only if the response has this header.
    "Access-Control-Allow-Origin": "*",
    "X-Content-Type-Options": "nosniff",
}
IMMUTABLE_HEADERS = {"Cache-Control": "public, max-age=31536000, immutable"}
HASHED_NAME_PATTERN = r"\.[0-9a-f]{12}\.\w+$"
"""Matches the names that `ManifestStaticFilesStorage` gives to files."""
COMPRESSIBLE_NAME_PATTERN = r"(?i)\.(css|csv|html|ico|m?js|json|map|otf|svg|ttf|txt|wasm|xml)$"
"""Content types would be unreliable, because they depend on the machine's MIME database."""


def static_routes(proxy: Proxy) -> list[JSON]:
    """Return the routes that serve the files below `STATIC_URL`."""
    if not proxy.static_directories:
        return []
    prefix = proxy.static_url.rstrip("/")
    matchers = {
        "method": ["GET", "HEAD"],
        "path_regexp": {"name": "static", "pattern": f"^{_escape(prefix)}(/.*[^/])$"},
    }
    return [route(subroute(_serve_from(proxy.static_directories, prefix)), when=matchers)]


def _serve_from(directories: list[str], prefix: str) -> JSON:
    # Count the segments, because the prefix may be percent-encoded in several ways.
    prefix_pattern = "^" + "/+[^/]+" * prefix.count("/")
    is_hashed = {"path_regexp": {"pattern": HASHED_NAME_PATTERN}}
    return {
        # A route applies if any of its sets of matchers accepts the request.
        "match": [
            {"file": {"root": directory, "try_files": ["{http.regexp.static.1}"]}}
            for directory in directories
        ],
        "handle": [
            {"handler": "rewrite", "path_regexp": [{"find": prefix_pattern, "replace": ""}]},
            _set_headers(HEADERS),
            subroute(route(_set_headers(IMMUTABLE_HEADERS), when=is_hashed)),
            _compress(),
            # Try every directory again, because a deploy may have changed a link since the match.
            *map(_file_server, directories),
            respond(404),
        ],
    }


def _compress() -> JSON:
    """Return a handler that compresses a file unless it has a precompressed version."""
    is_compressible = {"path_regexp": {"pattern": COMPRESSIBLE_NAME_PATTERN}}
    # Caddy 2.6 would also compress a partial response, whose range would then be wrong.
    encode = {"handler": "encode", "encodings": {"gzip": {}}, "match": {"status_code": [200]}}
    return subroute(route(encode, when=is_compressible))


def _file_server(directory: str) -> JSON:
    return {
        "handler": "file_server",
        "root": directory,
        "pass_thru": True,
        "index_names": [],
        "canonical_uris": False,
        "precompressed": {"br": {}, "gzip": {}},
        "precompressed_order": ["br", "gzip"],
    }


def _set_headers(headers: dict[str, str]) -> JSON:
    return {"handler": "headers", "response": {"set": header_values(headers)}}


def _escape(text: str) -> str:
    """Escape text for Go's regular expressions."""
    return "".join(f"\\{char}" if char in r"\.+*?()|[]{}^$" else char for char in text)
