"""The pytest plugin that provides the running site to the steps, and reports their figures."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.system.hosts.deployment import Site


class SitePlugin:
    def __init__(self, site: Site) -> None:
        self._site = site

    @pytest.fixture
    def project(self) -> Site:
        """Return the site, which may not be installed yet."""
        return self._site

    @pytest.fixture
    def site(self, project: Site, record_property) -> Iterator[Site]:
        """Return the installed site. Afterwards, check for failed requests and lost writes."""
        project.install()
        clients = project.clients
        requests = clients.request_count
        tolerated = clients.tolerated_count
        yield project
        clients.assert_no_failures()
        project.assert_no_write_is_lost()
        record_property("requests", clients.request_count - requests)
        if clients.tolerated_count > tolerated:
            record_property("tolerated failures", clients.tolerated_count - tolerated)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section("figures")
        for report in terminalreporter.getreports(""):
            if report.when == "teardown":
                for name, value in report.user_properties:
                    terminalreporter.line(f"{report.head_line}: {name}: {value}")
