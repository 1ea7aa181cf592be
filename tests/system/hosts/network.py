"""The sandbox's network: one bridge, which connects the hosts and has no route to the outside."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.support.needs import find
from tests.system.hosts import sandbox

BRIDGE = "br0"
ADDRESS = "10.0.0.100"
"""The address of the laptops and of every service outside the hosts."""
SITE_NAME = "mysite.test"
AUTHORITY_NAME = "pebble.test"
ETC_HOSTS = f"127.0.0.1 localhost\n{ADDRESS} mail.{SITE_NAME} {AUTHORITY_NAME}\n"
RESOLV_CONF = f"nameserver {ADDRESS}\n"
UNUSED_MAC_ADDRESS = "02:00:00:00:02:00"


def ip(*arguments: str) -> None:
    subprocess.run([find("ip"), *arguments], check=True)


def create() -> None:
    assert sandbox.is_inside(), "Run these tests with `make test-hosts`."
    ip("link", "set", "lo", "up")
    # Without a fixed MAC address, the bridge would change its address as hosts come and go.
    ip("link", "add", BRIDGE, "address", "02:00:00:00:01:00", "up", "type", "bridge")
    ip("address", "add", f"{ADDRESS}/24", "dev", BRIDGE)
    for name, text in {"hosts": ETC_HOSTS, "resolv.conf": RESOLV_CONF}.items():
        replacement = sandbox.DIRECTORY / name
        replacement.write_text(text)
        # With systemd-resolved, /etc/resolv.conf is a link into /run, which is empty here.
        target = Path("/etc", name).resolve()
        if target.is_relative_to("/run"):
            target.parent.mkdir(parents=True, exist_ok=True)
            target.touch()
        subprocess.run(["mount", "--bind", replacement, target], check=True)


def pin_neighbor(address: str, mac_address: str, *, namespace: str) -> None:
    """Send a namespace's packets for `address` to this MAC address, whether or not it exists.

    Packets to a dead machine then vanish, as on the internet. Otherwise, the kernel would report
    an error after three seconds without an ARP reply.
    """
    ip("-netns", namespace, "neighbor", "replace", address, "lladdr", mac_address, "dev", "eth0")


def unpin_neighbor(address: str, *, namespace: str) -> None:
    ip("-netns", namespace, "neighbor", "delete", address, "dev", "eth0")
