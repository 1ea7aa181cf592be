"""Measure how long visitors with Chromium wait after their machine has been powered off.

Chromium does not notice that an open connection is dead, and the proxy closes idle connections
after five seconds. The wait therefore depends on when the visitor last used the machine.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import time
from pathlib import Path
from typing import NamedTuple

from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from playwright.async_api import Browser, Error, Page, Playwright, async_playwright
from playwright.async_api import TimeoutError as PageTimeoutError

from tests.support.needs import find
from tests.system.hosts import network, sandbox
from tests.system.hosts.clients import URL
from tests.system.hosts.host import Host
from tests.system.hosts.lab import Lab
from tests.system.hosts.network import ip

READING_TIME_S = 12
"""How long the visitor with the idle connection looks at a page before clicking."""
RELOAD_AFTER_S = 45
STILL_LOADING = "still loading"
COMPUTER = "visitor"
ADDRESS = "10.0.0.200"
OPTIONS = ["--disable-background-networking", "--disable-dev-shm-usage", "--disable-gpu"]


class Visit(NamedTuple):
    """The time to load a page with its stylesheet, and either the server's address or an error."""

    seconds: float
    address: str | None = None
    error: str | None = None

    def __str__(self) -> str:
        return f"{self.seconds:.1f} s ({self.address or self.error})"


async def visit_during_power_off(lab: Lab, host: Host) -> dict[str, list[Visit]]:
    """Return each visitor's first three visits after the power-off. DNS must list `host` first."""
    program = _add_computer(COMPUTER, ADDRESS)
    network.pin_neighbor(host.address, host.mac_address, namespace=COMPUTER)
    async with async_playwright() as playwright:
        browser = await _launch(playwright, lab, program)
        # Each page has its own context, with separate connections and caches.
        new, idle, active = [await browser.new_page() for _ in range(3)]
        assert (await _visit(idle)).address == host.address
        await asyncio.sleep(READING_TIME_S)
        assert (await _visit(active)).address == host.address
        host.power_off()
        pages = {"new connection": new, "idle connection": idle, "active connection": active}
        visits = await asyncio.gather(*map(_keep_visiting, pages.values()))
    return dict(zip(pages, visits, strict=True))


def _add_computer(name: str, address: str) -> Path:
    """Return a program that runs Chromium in a new network namespace.

    In the bridge's namespace, Chromium would see the host's network device disappear, and could
    react by closing its connections. A real visitor gets no such hint.
    """
    ip("netns", "add", name)
    peer = ["peer", "name", "eth0", "netns", name]
    ip("link", "add", name, "up", "master", network.BRIDGE, "type", "veth", *peer)
    # An IPv6 address that appears later would count as a network change too.
    ip("-netns", name, "link", "set", "eth0", "addrgenmode", "none")
    ip("-netns", name, "address", "add", f"{address}/24", "dev", "eth0")
    ip("-netns", name, "link", "set", "eth0", "up")
    program = sandbox.DIRECTORY / f"chromium-{name}"
    program.write_text(f'#!/bin/sh\nexec nsenter --net=/run/netns/{name} {find("chromium")} "$@"\n')
    program.chmod(0o755)
    return program


async def _launch(playwright: Playwright, lab: Lab, program: Path) -> Browser:
    key = lab.authority.intermediate.public_key()
    digest = hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))
    trust = f"--ignore-certificate-errors-spki-list={base64.b64encode(digest.digest()).decode()}"
    environment = {"HOME": str(lab.laptop.home), "PATH": "/usr/bin"}
    return await playwright.chromium.launch(
        executable_path=program, args=[*OPTIONS, trust], env=environment
    )


async def _keep_visiting(page: Page) -> list[Visit]:
    return [await _visit(page) for _ in range(3)]


async def _visit(page: Page) -> Visit:
    started_at = time.monotonic()
    try:
        response = await page.goto(URL, timeout=RELOAD_AFTER_S * 1000)
    except PageTimeoutError:
        return Visit(RELOAD_AFTER_S, error=STILL_LOADING)
    except Error as error:
        return Visit(time.monotonic() - started_at, error=error.message.splitlines()[0])
    seconds = time.monotonic() - started_at
    if not response.ok:
        return Visit(seconds, error=f"status {response.status}")
    return Visit(seconds, address=(await response.server_addr())["ipAddress"])
