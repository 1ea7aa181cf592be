"""The settings that every step on a machine needs, and the names of the site's units."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from .paths import SitePaths

UNIT_DIRECTORY = Path("/etc/systemd/system")
HTTP_PORT = 80
HTTPS_PORT = 443
NUMBERED_LINKS = ("1", "2", "3", "4", "5", "6")
"""Enough for the retained releases, the new release, and two that reached only other machines."""
STATIC_LINKS = ("current", "next", *NUMBERED_LINKS)
"""The links through which the proxy finds static files (see `static.py`)."""
QUEUE_WORKER_COMMENT = "# This process takes tasks from a queue.\n"


def ownership_line(site_name: str, unit: str) -> str:
    """Return the first line of a generated unit that is not listed in `Site.units`.

    A unit's name does not tell whether it belongs to this site, to the operator or to a site with
    a longer name. The line includes the unit's name, so it is void in a copy that an operator made.
    """
    return f"# raftdjango manages {unit} for the site {site_name}.\n"


@dataclass(frozen=True)
class Site(SitePaths):
    """One site, as seen from one of its machines."""

    name: str
    """The name of the site's user, and the prefix of its directories and units."""
    node: str
    node_url: str
    listen: str
    """The `LISTEN` setting, which is empty if the raftnode listens at `node_url`."""
    web_port: int
    drain_s: int
    timeout_s: int
    """How long a service may take to become ready."""
    check_path: str
    """A page that must not fail before the machine receives visitors."""
    check_headers: dict[str, str]
    check_hosts: list[str] = field(default_factory=list, kw_only=True)
    """The site's host names, to which `check_path` may redirect."""
    acme_url: str
    has_balancer: bool
    """Whether a load balancer would send this machine's visitors elsewhere if it were drained."""
    stop_timeout_s: int = field(kw_only=True)
    """How long a deploy waits for running tasks and jobs."""
    finish_s: int = field(kw_only=True)
    """How long visitors wait for the running requests of a web server that is being stopped."""
    site_option: str = field(default="", kw_only=True)
    """The option with which the console script selects this site."""

    def command(self, arguments: str) -> str:
        """Return a command line for the developer's computer, like `COMPUTER.command()`."""
        name, _, rest = arguments.partition(" ")
        return " ".join(filter(None, ["raftdjango", name, self.site_option, rest]))

    @property
    def raftnode_unit(self) -> str:
        return f"{self.name}-raftnode.service"

    @property
    def web_unit(self) -> str:
        return f"{self.name}-web.service"

    @property
    def proxy_unit(self) -> str:
        return f"{self.name}-proxy.service"

    @property
    def alerts_unit(self) -> str:
        return f"{self.name}-alerts.service"

    @property
    def beat_unit(self) -> str:
        return f"{self.name}-beat.service"

    @property
    def job_prefix(self) -> str:
        return f"{self.name}-job-"

    @property
    def process_prefix(self) -> str:
        return f"{self.name}-process-"

    @property
    def cutover_unit(self) -> str:
        return f"{self.name}-cutover.service"

    @property
    def manage_unit(self) -> str:
        """The transient unit of `raftdjango manage --detach`."""
        return f"{self.name}-manage.service"

    @property
    def socket_unit(self) -> str:
        return f"{self.name}-web.socket"

    @property
    def units(self) -> list[str]:
        """The units that belong to the site by their name alone (see `ownership_line()`)."""
        services = ("web-queue", "raftnode", "web", "celery", "beat", "alerts", "backup")
        names = [f"{self.name}-{service}.service" for service in services]
        # The socket is installed before the web server that needs it.
        return [self.proxy_unit, self.socket_unit, *names, f"{self.name}-backup.timer"]
