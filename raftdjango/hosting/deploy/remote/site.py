"""The settings that every step on a machine needs, and the locations of the site's files."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

UNIT_DIRECTORY = Path("/etc/systemd/system")
HTTP_PORT = 80
HTTPS_PORT = 443
NUMBERED_LINKS = ("1", "2", "3", "4", "5", "6")
"""Enough for the retained releases, the new release, and two that reached only other machines."""
STATIC_LINKS = ("current", "next", *NUMBERED_LINKS)
"""The links through which the proxy finds static files (see `static.py`)."""
STOP_TIMEOUT_S = 900


def ownership_line(site_name: str, unit: str) -> str:
    """Return the first line of a generated unit that is not listed in `Site.units`.

    A unit's name does not tell whether it belongs to this site, to the operator or to a site with
    a longer name. The line includes the unit's name, so it is void in a copy that an operator made.
    """
    return f"# raftdjango manages {unit} for the site {site_name}.\n"


@dataclass(frozen=True)
class Site:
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
    acme_url: str
    has_balancer: bool
    """Whether a load balancer would send this machine's visitors elsewhere if it were drained."""
    stop_timeout_s: int = field(default=STOP_TIMEOUT_S, kw_only=True)
    """How long a deploy waits for running tasks and jobs."""

    @property
    def releases(self) -> Path:
        """The directory that has a subdirectory with the code of each release."""
        return Path("/srv", self.name, "releases")

    @property
    def toolchain(self) -> Path:
        """The directory with uv, and with the versions of Python that uv has downloaded."""
        return self.releases.with_name("toolchain")

    @property
    def current_link(self) -> Path:
        """The link to the last release that started successfully."""
        return Path("/srv", self.name, "current")

    @property
    def home(self) -> Path:
        """The home directory of the site's user."""
        return Path("/var/lib", self.name)

    @property
    def records(self) -> Path:
        """The directory for the records of deploys, which contain secrets. Only root has access."""
        return Path("/var/lib/raftdjango-deploy", self.name)

    @property
    def env_file(self) -> Path:
        return Path("/etc", f"{self.name}.env")

    @property
    def raftnode_env_file(self) -> Path:
        """The raftnode's variables, while it runs a different release than the other services."""
        return Path("/etc", f"{self.name}.raftnode.env")

    @property
    def manage_script(self) -> Path:
        """The script with which operators run management commands."""
        return Path("/usr/local/bin", f"{self.name}-manage")

    @property
    def drain_file(self) -> Path:
        """The health URL reports that the machine is draining while this file exists."""
        return Path("/run", f"{self.name}-web", "deploy")

    @property
    def switching_file(self) -> Path:
        """The proxy passes visitors to a peer, and passes health checks, while this file exists."""
        return Path("/run", f"{self.name}.switching")

    @property
    def holding_file(self) -> Path:
        """The proxy holds new requests while this file exists."""
        return Path("/run", f"{self.name}.holding")

    @property
    def maintenance_file(self) -> Path:
        """The proxy sends no visitors to the web server while this file exists."""
        return Path("/var/lib", f"{self.name}.maintenance")

    @property
    def return_time_file(self) -> Path:
        """The time at which a deploy last made the machine pass its health checks again."""
        return Path("/run", f"{self.name}.returned")

    @property
    def web_socket(self) -> Path:
        return Path("/run", f"{self.name}-web.sock")

    @property
    def proxy_file(self) -> Path:
        """The proxy's configuration, which contains a secret."""
        return Path("/etc", f"{self.name}.proxy.json")

    @property
    def certificates(self) -> Path:
        """The directory in which the proxy keeps the certificates of the site's domains."""
        return Path("/var/lib", f"{self.name}-proxy", "certificates")

    @property
    def static_links(self) -> Path:
        """The links to each release's static files. `/srv/NAME/static` may be a `STATIC_ROOT`."""
        return Path("/srv", self.name, "static-links")

    @property
    def lock_file(self) -> Path:
        return Path("/run", f"{self.name}.deploy.lock")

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
    def cutover_unit(self) -> str:
        return f"{self.name}-cutover.service"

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
