"""Check that the ports for visitors are free, and that the proxies can reach each other."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.console import on_each
from raftdjango.hosting.deploy.remote import network, ports
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.survey import MachineState


def check_keeps_balancer(config: Config, states: Mapping[str, MachineState]) -> None:
    """Raise `OperationAborted` if new `DOMAINS` would close the port that visitors use now."""
    if not config.domains or config.balancer is not None:
        return
    if any(state["is_serving"] and "http" not in state["proxy_ports"] for state in states.values()):
        raise OperationAborted(
            f"The site gets its visitors on port {config.port}, which DEPLOY['DOMAINS'] would "
            "close. The site was not changed. Name your load balancer's addresses in "
            "DEPLOY['BALANCER'] (balancer= in configure_production()), so that the port stays "
            "open. If nothing uses that port, set BALANCER to []."
        )


def check_keeps_https(config: Config, states: Mapping[str, MachineState]) -> None:
    """Raise `OperationAborted` if port 443 would close before a load balancer could take over."""
    if config.domains:
        return
    for state in states.values():
        if "https" in state["proxy_ports"] and "balancer" not in state["proxy_ports"]:
            raise OperationAborted(
                "The site gets its visitors on port 443, which these settings would close. The "
                "site was not changed. First deploy with both a load balancer and "
                "RAFTDJANGO['DEPLOY']['DOMAINS'], which you can set after configure_production(). "
                "Remove DOMAINS when your DNS records lead to the load balancer."
            )


def check(config: Config, machines: Sequence[Machine], console: Console) -> None:
    """Raise `OperationAborted` if a port is in use, or if the site depends on a blocked port."""
    on_each(machines, lambda machine: machine.call(ports.check_are_free, config.ports))
    if "peers" not in config.ports:
        return
    with listening(machines, config.proxy_port):
        blocked = find_blocked(config, machines, config.proxy_port)
    if not blocked:
        return
    message = (
        f"The proxies cannot pass visitors to each other, because port {config.proxy_port} is "
        f"blocked {', '.join(blocked)}. Allow TCP connections to that port between the machines "
        "in your firewall, or set DEPLOY['PROXY_PORT']."
    )
    if config.domains:
        raise OperationAborted(message)
    console.warn(f"{message} Until then, deploys drain each machine, which takes longer.")


@contextmanager
def listening(machines: Sequence[Machine], port: int) -> Iterator[None]:
    """Make each machine answer on a port, whether or not its proxy is running."""
    on_each(machines, lambda machine: machine.call(ports.start_listening, port))
    yield
    # After an error, the ports are released when the deploy closes its connections.
    on_each(machines, lambda machine: machine.call(ports.stop_listening))


def find_blocked(config: Config, machines: Sequence[Machine], port: int) -> list[str]:
    """Return the connections between the machines that fail, such as "from n1 to n2"."""

    def find_unreachable(machine: Machine) -> list[str]:
        peers = [other.node for other in machines if other is not machine]
        return [
            peer
            for peer in peers
            if machine.call(network.contact, config.host(peer), port)["error"]
        ]

    unreachable = on_each(machines, find_unreachable)
    return [f"from {node} to {' and '.join(peers)}" for node, peers in unreachable.items() if peers]
