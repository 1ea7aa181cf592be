"""The request headers from which raftdjango can tell a browser from an API client."""

from __future__ import annotations

NAVIGATION = {
    "Accept": "text/html",
    "Sec-Fetch-Dest": "document",
    "Sec-Fetch-Mode": "navigate",
    "Sec-Fetch-Site": "same-origin",
}
"""The headers that a browser sends when a visitor follows a link or submits a form."""
FORWARDED = {"Host": "localhost", "X-Forwarded-Proto": "https"}
"""The headers that a load balancer sends."""
CSRF_TOKEN = "a" * 32


def browser_headers(session: str, position: str = "") -> dict[str, str]:
    """Return a logged-in browser's headers. `position` is the cookie from its last write."""
    cookies = f"sessionid={session}; csrftoken={CSRF_TOKEN}"
    if position:
        cookies += f"; raft_position={position}"
    own = {"Origin": "https://localhost", "Cookie": cookies, "X-CSRFToken": CSRF_TOKEN}
    return FORWARDED | NAVIGATION | own


def api_headers(token: str) -> dict[str, str]:
    """Return the headers of an API client, which keeps no cookies."""
    return FORWARDED | {"Accept": "application/json", "Authorization": f"Bearer {token}"}


def header_lines(headers: dict[str, str]) -> str:
    return "".join(f"{name}: {value}\r\n" for name, value in headers.items())
