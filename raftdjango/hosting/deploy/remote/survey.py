"""Find out the state of a machine and whether it can reach the others. Nothing here changes it."""

from __future__ import annotations

import errno
import grp
import ipaddress
import pwd
import re
import socket
import sys
from typing import TYPE_CHECKING, TypedDict

from . import activation, caddy_package, probes, services, visitors
from .site import UNIT_DIRECTORY
from .system import StepFailed, read_text, try_run

if TYPE_CHECKING:
    from .site import Site

STARTUP_S = 30
"""A raftnode that is younger than this and has not opened its port may be in a crash loop."""

_listeners: list[socket.socket] = []


class MachineState(TypedDict):
    """What a deploy needs to know about a machine before it changes anything."""

    python: str
    missing_packages: list[str]
    user_id: int | None
    used_ids: list[int]
    env_file: str | None
    has_raftnode: bool
    """Whether the raftnode's unit is installed. If it is not, the machine is new."""
    has_web_server: bool
    has_proxy: bool
    proxy_ports: dict[str, int]
    """The port of each server in the proxy's installed configuration."""
    is_raftnode_running: bool
    is_serving: bool
    is_in_maintenance: bool
    release: str | None
    """The release that the machine runs, or None if any part of it is not in service."""


def get_state(site: Site, packages: list[str]) -> MachineState:
    """Return the state of this machine."""
    _check_service_user(site)
    user_ids = {account.pw_name: account.pw_uid for account in pwd.getpwall()}
    # An interrupted deploy may have created the site's group, but not yet its user.
    group_ids = [group.gr_gid for group in grp.getgrall() if group.gr_name != site.name]
    return {
        "python": f"{sys.version_info.major}.{sys.version_info.minor}",
        "missing_packages": _missing_packages(packages),
        "user_id": user_ids.get(site.name),
        "used_ids": [*user_ids.values(), *group_ids],
        "env_file": read_text(site.env_file),
        "has_raftnode": (UNIT_DIRECTORY / site.raftnode_unit).exists(),
        "has_web_server": (UNIT_DIRECTORY / site.web_unit).exists(),
        "has_proxy": probes.uses_proxy(site),
        "proxy_ports": probes.proxy_ports(site),
        "is_raftnode_running": is_raftnode_running(site),
        "is_serving": probes.is_serving(site),
        "is_in_maintenance": visitors.is_held(site),
        "release": activation.active_release(site),
    }


def _check_service_user(site: Site) -> None:
    """Reject a site that was set up by hand for another user, who owns the site's data."""
    unit = read_text(UNIT_DIRECTORY / site.raftnode_unit) or ""
    match = re.search(r"^User=(.+)$", unit, re.MULTILINE)
    if match and match[1] != site.name:
        raise StepFailed(
            f"{site.raftnode_unit} runs as the user {match[1]}, but a deploy runs the site as "
            f"{site.name}. Stop the site's services on this machine, rename the user with "
            f"'usermod --login {site.name} {match[1]}', change User= in the units, and start them."
        )


def _missing_packages(packages: list[str]) -> list[str]:
    missing = [package for package in packages if not _is_installed(package)]
    if caddy_package.PACKAGE in missing:
        caddy_package.check_can_install()
        if caddy_package.is_installed_by_hand():
            missing.remove(caddy_package.PACKAGE)
    return missing


def _is_installed(package: str) -> bool:
    result = try_run(["dpkg-query", "--show", "--showformat=${db:Status-Status}", package])
    return result.stdout == "installed"


def is_raftnode_running(site: Site) -> bool:
    """Return whether the raftnode has started, so that the cluster may depend on its vote."""
    unit = site.raftnode_unit
    if not services.is_active(unit):
        return False
    return services.uptime_s(unit) > STARTUP_S or not probes.connection_error(site.node_url)


def open_ports(site: Site, urls: list[str]) -> bool:
    """Listen in place of a missing raftnode, which also shows that its port is free.

    Return whether the other machines can now expect an answer at this node's address. `urls` are
    the URLs of all nodes.
    """
    _check_own_name(site, urls)
    if (UNIT_DIRECTORY / site.raftnode_unit).exists():
        return not probes.connection_error(site.node_url)
    address = probes.address_of(f"//{site.listen}" if site.listen else site.node_url)
    _listeners.append(_listen(address))
    return True


def _check_own_name(site: Site, urls: list[str]) -> None:
    """Raise `StepFailed` if the raftnode would listen where the other machines cannot reach it.

    Debian's installer and cloud-init map a machine's own name to 127.0.1.1 in /etc/hosts.
    """
    problem = _describe_loopback_name(site.node_url)
    if not problem or site.listen or all(map(_loopback_address, urls)):
        return
    if (UNIT_DIRECTORY / site.raftnode_unit).exists():
        problem += f" Then run 'systemctl restart {site.raftnode_unit}'."
    raise StepFailed(f"The other machines cannot reach this machine's raftnode. {problem}")


def _describe_loopback_name(url: str) -> str | None:
    host, _ = probes.address_of(url)
    address = _loopback_address(url)
    if address is None or host in (address, "localhost"):
        return None
    return (
        f"On this machine, {host} resolves to the loopback address {address}. In /etc/hosts, "
        f"replace that address with the one at which the other machines reach {host}. If "
        "cloud-init manages that file, also change its template in /etc/cloud/templates."
    )


def _resolve(host: str, port: int) -> list[tuple[socket.AddressFamily, str]]:
    """Return a host's addresses in the raftnode's order of preference, with loopback last."""
    infos = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    addresses = [(info[0], str(info[4][0])) for info in infos]
    return sorted(addresses, key=lambda address: ipaddress.ip_address(address[1]).is_loopback)


def _loopback_address(url: str) -> str | None:
    """Return the address of the URL's host if it has only loopback addresses, or else None."""
    try:
        _, address = _resolve(*probes.address_of(url))[0]
    except OSError:  # Listening or connecting reports this error.
        return None
    return address if ipaddress.ip_address(address).is_loopback else None


def _listen(address: tuple[str, int]) -> socket.socket:
    host, port = address
    try:
        family, ip_address = _resolve(host or "0.0.0.0", port)[0]  # noqa: S104
        return socket.create_server((ip_address, port), family=family)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise StepFailed(
                f"Another program is using port {port}. Stop that program, or change the port in "
                "NODES."
            ) from None
        raise StepFailed(
            f"The raftnode cannot listen on {host}, because that is not an address of this "
            f"machine. Correct NODES or, behind NAT, set RAFTDJANGO['LISTEN'] to '0.0.0.0:{port}'."
        ) from None


def close_ports(site: Site) -> None:
    """Stop listening in place of the raftnode."""
    while _listeners:
        _listeners.pop().close()


def check_connections(site: Site, urls: dict[str, str]) -> None:
    """Raise `StepFailed` unless this machine can connect to each of the given nodes."""
    problems = []
    for node, url in urls.items():
        if reason := probes.connection_error(url):
            problem = f"This machine cannot connect to {node} at {url} ({reason})."
            if cause := _describe_loopback_name(url):
                raise StepFailed(f"{problem} {cause}")
            problems.append(problem)
    if problems:
        raise StepFailed(
            f"{' '.join(problems)} Allow TCP connections between the machines in your firewall, "
            "or correct NODES."
        )
