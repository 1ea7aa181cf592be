"""Download Caddy's official static program, verify it, and add it to the site's toolchain."""

from __future__ import annotations

import hashlib
import http.client
import io
import platform
import tarfile
import time
import urllib.request
from typing import TYPE_CHECKING, TypedDict
from urllib.error import HTTPError
from urllib.parse import urlsplit

from . import toolchain
from .system import StepFailed, progress

if TYPE_CHECKING:
    from pathlib import Path

    from .site import Site

VERSION = "2.11.9"
CHECKSUMS = {
    "amd64": "0e85544340290a16ce4bfb76fe7d65e9de1bf3a6e67f5ccfff30b30d27ea4c73e078077b7bf3e58ae60b6b12e44327705287059c775bca5782e8ee85ea7edd75",  # noqa: E501
    "arm64": "9e5e76d7888542924de2c25353ae87c5f77e2a22c5b1198633cae13688922282e05383d142599205c88d8d80eee5e967d291214d7abce4835329a191b20dd6e0",  # noqa: E501
}
"""The SHA-512 of each archive, from 2.11/alpine/Dockerfile in caddyserver/caddy-docker."""
URL = (
    "https://github.com/caddyserver/caddy/releases/download/"
    "v{version}/caddy_{version}_linux_{arch}.tar.gz"
)
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
SILENCE_TIMEOUT_S = 10
DOWNLOAD_TIMEOUT_S = 120
ARCHIVE_BYTES_MAX = 200_000_000
CHUNK_BYTES = 256 * 1024


class Source(TypedDict, total=False):
    """The archive to install. Each missing key defaults to that of the pinned release."""

    url: str
    sha512: str


def provide(site: Site, source: Source, environment: dict[str, str]) -> Path:
    """Return the path of the program, after installing it if necessary."""
    architecture = ARCHITECTURES.get(platform.machine(), platform.machine())
    checksum = source.get("sha512") or CHECKSUMS.get(architecture)
    if checksum is None:
        raise StepFailed(f"raftdjango has no checksum for the architecture {architecture}.")
    program = site.toolchain / f"caddy-{checksum[:12]}" / "caddy"
    if not toolchain.is_complete(program.parent):
        progress("Downloading Caddy.")
        url = source.get("url", URL).format(version=VERSION, arch=architecture)
        try:
            archive = _download(url, environment)
        except (OSError, ValueError, http.client.HTTPException) as error:
            if isinstance(error, HTTPError):
                error.close()  # It has the open response.
            raise StepFailed(f"The download of {url} failed ({error}).") from None
        if hashlib.sha512(archive).hexdigest() != checksum:
            raise StepFailed(f"{url} does not have the expected checksum.")
        toolchain.install_program(program, _extract(archive, url))
    return program


def _download(url: str, environment: dict[str, str]) -> bytes:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler(_proxies(url, environment)))
    deadline = time.monotonic() + DOWNLOAD_TIMEOUT_S
    archive = io.BytesIO()
    with opener.open(url, timeout=SILENCE_TIMEOUT_S) as response:
        while chunk := response.read1(CHUNK_BYTES):
            archive.write(chunk)
            if archive.tell() > ARCHIVE_BYTES_MAX:
                raise StepFailed(f"{url} is too large to be a release of Caddy.")
            if time.monotonic() > deadline:
                raise StepFailed(f"The download of {url} took over {DOWNLOAD_TIMEOUT_S} seconds.")
    return archive.getvalue()


def _proxies(url: str, environment: dict[str, str]) -> dict[str, str]:
    """Return the HTTP proxies in the site's variables, which uv's downloads use too."""
    proxies = {
        name.lower().removesuffix("_proxy"): value
        for name, value in environment.items()
        if name.lower() in {"http_proxy", "https_proxy", "no_proxy"} and value
    }
    is_exempt = urllib.request.proxy_bypass_environment  # type: ignore[attr-defined]
    return {} if is_exempt(urlsplit(url).netloc, proxies) else proxies


def _extract(archive: bytes, url: str) -> bytes:
    try:
        with tarfile.open(fileobj=io.BytesIO(archive)) as members:
            if program := members.extractfile("caddy"):
                return program.read()
    except (tarfile.TarError, KeyError, EOFError):
        pass
    raise StepFailed(f"{url} is not a tar archive with a file named caddy.")
