"""Everything in a sandbox: hosts, two laptops, a NAS, and the services outside the hosts."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.system.hosts import image, network, sandbox
from tests.system.hosts.authority import Authority
from tests.system.hosts.host import NAS, Host
from tests.system.hosts.laptop import Laptop
from tests.system.hosts.name_server import NameServer
from tests.system.hosts.services import WRITABLE_PATH, LoadBalancer, MailServer


class Lab:
    """Starts with three empty hosts. Closing the lab saves the logs; the sandbox does the rest."""

    def __init__(self, logs: Path, health_path: str = WRITABLE_PATH) -> None:
        self.logs = logs
        network.create()
        NAS.mkdir()
        with (logs / "mirror.log").open("w") as log:
            server = ["-m", "http.server", f"--bind={network.ADDRESS}", str(image.MIRROR_PORT)]
            self._mirror = subprocess.Popen(
                [sys.executable, *server], cwd=image.wheelhouse(), stdout=log, stderr=log
            )
        self.name_server = NameServer()
        self.authority = Authority(logs)
        self.laptop = Laptop("alice")
        self.second_laptop = Laptop("bob")
        self.hosts: list[Host] = []
        for _ in range(3):
            self.add_host()
        self.wheel = image.build_wheel(self.laptop.home)
        self.load_balancer = LoadBalancer(logs, self.authority.issue_with_key(), health_path)
        self.mail_server = MailServer(logs)
        for host in self.hosts:
            host.wait_until_booted()

    def add_host(self) -> Host:
        """Start booting another empty host."""
        keys = self.laptop.public_key + self.second_laptop.public_key
        host = Host(len(self.hosts) + 1, keys, self.logs)
        host.power_on()
        self.hosts.append(host)
        return host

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
