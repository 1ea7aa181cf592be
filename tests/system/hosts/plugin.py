"""The pytest plugin that provides the running site to the steps, and reports their figures."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from tests.system.hosts.clients import Clients
from tests.system.hosts.command import Command
from tests.system.hosts.deployment import Site


def reported_hold_s(command: Command) -> float | None:
    held = re.search(r"Requests were held for ([\d.]+)", command.output)
    return float(held[1]) if held else None


def slowest_request_s(command: Command, clients: Clients) -> float | None:
    """Return the duration of the slowest request that began while the command was running."""
    durations = [
        duration
        for start, duration in clients.durations
        if 0 <= start - command.started_at <= command.duration_s
    ]
    return max(durations, default=None)


def describe(command: Command, clients: Clients) -> str:
    """Return how long a command took, and how long it made visitors wait."""
    figures = [f"{command.duration_s:.0f} s"]
    if held_s := reported_hold_s(command):
        figures.append(f"requests held for {held_s} s")
    if slowest_s := slowest_request_s(command, clients):
        figures.append(f"slowest request {slowest_s:.1f} s")
    return ", ".join(figures)


class SitePlugin:
    def __init__(self, site: Site) -> None:
        self._site = site

    @pytest.fixture(autouse=True)
    def check_memory(self, record_property) -> Iterator[None]:
        """Report the highest memory use of any host, and fail if a host has run out of memory."""
        yield
        if not self._site.lab.server.is_limited:
            return
        hosts = self._site.hosts
        peak_mb = max(host.memory.take_peak_mb() for host in hosts)
        record_property("peak memory", f"{peak_mb:.0f} MiB")
        for host in hosts:
            assert not host.memory.oom_kills(), f"{host} ran out of memory, and killed a process."

    @pytest.fixture
    def project(self) -> Site:
        """Return the site, which may not be installed yet."""
        return self._site

    @pytest.fixture
    def site(self, project: Site, record_property) -> Iterator[Site]:
        """Return the installed site. Afterwards, check for failed requests and lost writes."""
        project.checkout.commands.clear()
        project.install()
        clients = project.clients
        if clients is None:
            yield project
            project.wait_until_healthy()
            project.assert_no_write_is_lost()
            return
        clients.is_calm = project.checkout.is_building
        requests = clients.request_count
        tolerated = len(clients.tolerated)
        maintenance = clients.maintenance_count
        yield project
        for command in project.checkout.commands:
            record_property(command.log.stem, describe(command, clients))
        clients.assert_no_failures()
        project.assert_no_write_is_lost()
        record_property("requests", clients.request_count - requests)
        if len(clients.tolerated) > tolerated:
            record_property("tolerated failures", len(clients.tolerated) - tolerated)
        if clients.maintenance_count > maintenance:
            record_property("maintenance pages", clients.maintenance_count - maintenance)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section("figures")
        for report in terminalreporter.getreports(""):
            if report.when == "teardown":
                for name, value in report.user_properties:
                    terminalreporter.line(f"{report.head_line}: {name}: {value}")
