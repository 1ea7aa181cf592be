"""Starts the nodes and their web servers, with links between the nodes that can be cut."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any

from tests.support.harness import Cluster, Process, free_ports
from tests.support.waiting import wait_until
from tests.system.workloads.links import Links

PAGE = "/admin/raftdjango/cluster/"
MAKE_USER = (
    "from django.contrib.auth.models import User; "
    "User.objects.create_superuser('olivia', password='secret')"
)


class Sites(Cluster):
    """Three nodes that each serve the site. The superuser is `olivia`."""

    def __init__(self, directory: Path, **raftdjango: Any) -> None:
        super().__init__(
            directory, django_settings="tests.system.browser.site.settings", **raftdjango
        )
        self.links = Links()
        for name in self.names:
            self.links.listen(name, *self.move_behind_proxy(name))
        self.ports = dict(zip(self.names, free_ports(len(self.names)), strict=True))
        self.servers: dict[str, Process] = {}

    def close(self) -> None:
        super().close()
        self.links.close()

    def begin(self) -> None:
        self.start_and_migrate()
        made = self.manage("n1", "shell", "--command", MAKE_USER)
        assert made.returncode == 0, made.stderr
        self.serve(*self.names)

    def serve(self, *names: str) -> None:
        """Start the web servers of these machines, and wait until they listen."""
        for name in names:
            options = ["--noreload", "--insecure", "--skip-checks", f"127.0.0.1:{self.ports[name]}"]
            self.servers[name] = self.spawn(name, ["django", "runserver", *options], log="site.log")
        wait_until(lambda: all(map(self._listens, names)), "the web servers")

    def page(self, name: str) -> str:
        return f"http://127.0.0.1:{self.ports[name]}{PAGE}"

    def log_in(self, page: Any, name: str = "n1") -> None:
        """Log a browser in and open the cluster page. The session is valid on all machines."""
        page.goto(self.page(name))
        page.fill("[name=username]", "olivia")
        page.fill("[name=password]", "secret")
        page.keyboard.press("Enter")
        page.wait_for_selector("[data-state=live]")

    def _listens(self, name: str) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.ports[name])) == 0
