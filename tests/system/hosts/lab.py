"""Everything in a sandbox: hosts, two laptops, a NAS, and the services outside the hosts."""

from __future__ import annotations

import subprocess
import sys
from functools import cached_property
from pathlib import Path

from tests.support.caddy_mirror import publish_caddy
from tests.system.hosts import disks, image, network, sandbox
from tests.system.hosts.authority import Authority
from tests.system.hosts.host import NAS, SMALL_SERVER, Host, Server
from tests.system.hosts.laptop import Laptop, install_on_laptops
from tests.system.hosts.name_server import NameServer
from tests.system.hosts.services import WRITABLE_PATH, LoadBalancer, MailServer

MIRROR = sandbox.DIRECTORY / "mirror"


class Lab:
    """Starts with three empty hosts. Closing the lab saves the logs; the sandbox does the rest."""

    def __init__(
        self, logs: Path, health_path: str = WRITABLE_PATH, server: Server = SMALL_SERVER
    ) -> None:
        self.logs = logs
        self.server = server
        network.create()
        NAS.mkdir()
        if server.is_limited:
            disks.mount(NAS)
        wheelhouse = image.wheelhouse(server.debian)
        MIRROR.mkdir()
        self.add_to_mirror(wheelhouse)
        with (logs / "mirror.log").open("w") as log:
            options = ["-m", "http.server", f"--bind={network.ADDRESS}", str(image.MIRROR_PORT)]
            self._mirror = subprocess.Popen(
                [sys.executable, *options], cwd=MIRROR, stdout=log, stderr=log
            )
        self.name_server = NameServer()
        self.authority = Authority(logs)
        self.laptop = Laptop("alice", wheelhouse)
        self.second_laptop = Laptop("bob", wheelhouse)
        self.hosts: list[Host] = []
        for _ in range(3):
            self.add_host()
        self.wheel = image.build_wheel(self.laptop.home)
        install_on_laptops(self.wheel)
        self.load_balancer = LoadBalancer(logs, self.authority.issue_with_key(), health_path)
        self.mail_server = MailServer(logs)
        for host in self.hosts:
            host.wait_until_booted()

    def add_host(self) -> Host:
        """Start booting another empty host."""
        keys = self.laptop.public_key + self.second_laptop.public_key
        host = Host(len(self.hosts) + 1, self.server, keys, self.logs)
        host.power_on()
        self.hosts.append(host)
        return host

    def add_to_mirror(self, directory: Path) -> None:
        """Serve a directory's files at `image.MIRROR_URL`."""
        for path in directory.resolve().iterdir():
            if not (MIRROR / path.name).exists():
                (MIRROR / path.name).symlink_to(path)

    @cached_property
    def caddy_setting(self) -> str:
        """The line of settings that makes a deploy download the current Caddy from the mirror."""
        return f'RAFTDJANGO["DEPLOY"]["CADDY"] = {publish_caddy(MIRROR, image.MIRROR_URL)!r}'

    def describe(self) -> str:
        """Return instructions for a person who wants to use the lab."""
        addresses = ", ".join(host.address for host in self.hosts)
        return (
            f"Hosts:          {addresses} (user admin, with sudo; /mnt/nas is shared)\n"
            f"Load balancer:  https://{network.SITE_NAME}/ at {network.ADDRESS}\n"
            f"ACME_URL:       https://{network.AUTHORITY_NAME}:14000/dir\n"
            f"Mail server:    mail.{network.SITE_NAME}, port 25\n"
            f"Mail and logs:  {self.logs}\n"
            f"Wheel:          ~/{self.wheel.name}\n"
            "To get a shell on the laptop from another terminal (add -c COMMAND for one command):\n"
            f"    {sandbox.enter_command()} {self.laptop.shell}"
        )

    def close(self) -> None:
        for host in self.hosts:
            if host.is_on:
                host.save_journal()
        self.mail_server.close()
        self.load_balancer.close()
        self.authority.close()
        self._mirror.kill()
        self._mirror.wait()
