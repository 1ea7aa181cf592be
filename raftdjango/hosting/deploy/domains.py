"""Check that the domains lead to the site's machines, before any certificate is requested.

Authorities limit the number of failed requests, and their errors are hard to interpret. A machine
behind NAT does not know its public address, so the check connects to each address in DNS and asks
which machine has answered. It connects from the developer's computer if possible, because that is
outside the firewall.

An address of a CDN or load balancer does not identify a machine, and may lead to a dead machine
that this deploy replaces. Such an address therefore causes at most a warning.

Only domains with a missing certificate are checked, so that DNS never blocks an ordinary deploy.
"""

from __future__ import annotations

import ipaddress
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy import proxy_ports
from raftdjango.hosting.deploy.console import errors_of, on_each
from raftdjango.hosting.deploy.remote import acme, network
from raftdjango.hosting.deploy.remote.site import HTTP_PORT, HTTPS_PORT
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.network import Contact


def check(
    config: Config, machines: Sequence[Machine], console: Console, nodes: Sequence[str]
) -> dict[str, list[str]]:
    """Check the domains that need a certificate, and return them by node.

    In a dry run, `machines` omits those of the `nodes` that have no Python yet.
    """
    answers = on_each(machines, lambda item: item.call(acme.missing_certificates, config.domains))
    missing = {node: answers.get(node, config.domains) for node in nodes}
    if needed := sorted(set().union(*missing.values())):
        console.say(f"Checking the DNS records of {', '.join(needed)}.")
        _DomainCheck(config, machines, console, missing).run(needed)
    return missing


class _DomainCheck:
    """Collects the problems of all domains, so that one error can list them."""

    def __init__(
        self,
        config: Config,
        machines: Sequence[Machine],
        console: Console,
        missing: Mapping[str, list[str]],
    ) -> None:
        self._config = config
        self._machines = machines
        self._console = console
        self._missing = missing
        self._without_python = sorted(set(missing) - {machine.node for machine in machines})
        self._site = config.site(next(iter(config.nodes)))
        self._intermediaries = [
            ipaddress.ip_network(text, strict=False)
            for text in (*config.cdn, *(config.balancer or ()))
        ]
        self._node_by_address: dict[str, str] = {}
        self._problems: list[str] = []

    def run(self, domains: Sequence[str]) -> None:
        with proxy_ports.listening(self._machines, HTTP_PORT):
            for domain in domains:
                self._check_domain(domain)
            self._check_challenge_forwarding()
        # Browsers may be trying this port already, so it is open as briefly as possible.
        with proxy_ports.listening(self._machines, HTTPS_PORT):
            self._check_https()
        if self._problems:
            outcome = "The site was not changed, and no certificate was requested."
            raise OperationAborted("\n".join([*self._problems, outcome]))

    def _check_domain(self, domain: str) -> None:
        contacts = {item: self._contact(item, HTTP_PORT, domain) for item in self._resolve(domain)}
        if not contacts:
            self._problems.append(
                f"{domain} does not resolve. Create a DNS record with the public address of each "
                "machine, and deploy again when the records are visible."
            )
            return
        indirect = {
            address: contacts.pop(address)
            for address in list(contacts)
            if self._is_intermediary(address, contacts[address])
        }
        if indirect and not self._identify(indirect):
            self._console.warn(
                f"The site does not answer for {domain} on port 80 of {', '.join(indirect)}. If "
                "that is your load balancer or CDN, it must pass requests for "
                "/.well-known/acme-challenge/ on to a running machine. It must not redirect them "
                "to HTTPS until a machine has a certificate."
            )
        if contacts:
            self._check_direct_records(domain, contacts)

    def _is_intermediary(self, address: str, contact: Contact) -> bool:
        """Return whether an address appears to belong to the site's CDN or load balancer."""
        if not self._intermediaries or address in map(self._config.host, self._config.nodes):
            return False
        if any(ipaddress.ip_address(address) in network for network in self._intermediaries):
            return True
        # An intermediary may receive requests at other addresses than it sends them from. It may
        # also have IPv6 addresses although neither this computer nor the machines can use IPv6.
        is_other_server = not contact["error"] and not self._identify({address: contact})
        return is_other_server or not contact["has_route"]

    def _check_direct_records(self, domain: str, contacts: Mapping[str, Contact]) -> None:
        found = self._identify(contacts)
        self._node_by_address.update(found)
        strays = {address: contacts[address] for address in contacts if address not in found}
        unlisted = [node for node in self._config.nodes if node not in found.values()]
        if strays:
            self._report_strays(domain, strays, unlisted)
        elif unlisted and not self._config.cdn:
            self._console.warn(
                f"No DNS record of {domain} leads to {', '.join(unlisted)}. Add a record for each "
                "machine, so that browsers can use it when another machine is down."
            )

    def _identify(self, contacts: Mapping[str, Contact]) -> dict[str, str]:
        """Return the node at each address that leads to this site."""
        nodes = {f"{self._config.name} {node}": node for node in self._config.nodes}
        return {
            address: nodes[contact["identity"]]
            for address, contact in contacts.items()
            if contact["identity"] in nodes
        }

    def _report_strays(
        self, domain: str, strays: Mapping[str, Contact], unlisted: Sequence[str]
    ) -> None:
        """Report the addresses at which none of the site's machines has answered."""
        absent = self._possibly_dead(domain, unlisted)
        for address, contact in strays.items():
            problem = (
                f"{domain} has the address {address}, but none of the site's machines answers "
                f"there on port 80 ({contact['error'] or 'another server responds'})."
            )
            same_family_count = list(map(_version, strays)).count(_version(address))
            if self._without_python and contact["error"]:
                self._console.say(
                    f"{domain} has the address {address}. A deploy will check it after installing "
                    f"Python on {', '.join(self._without_python)}."
                )
            elif same_family_count <= len(absent) and self._may_be_dead(address, contact):
                self._console.warn(
                    f"{problem} The record may belong to {' or '.join(absent)}. If that machine is "
                    "gone, remove the record, because it delays visitors and certificates."
                )
            else:
                self._problems.append(
                    f"{problem} Correct or remove that DNS record, or open ports 80 and 443 in "
                    "your firewall."
                )

    def _possibly_dead(self, domain: str, unlisted: Sequence[str]) -> list[str]:
        """Return the skipped nodes, and the nodes whose former machine may still be in DNS."""
        if len(unlisted) == len(self._config.nodes):
            return []  # No challenge could reach the site.
        certified = [node for node, domains in self._missing.items() if domain not in domains]
        alive = certified or list(self._missing)
        return [node for node in unlisted if node not in alive]

    def _may_be_dead(self, address: str, contact: Contact) -> bool:
        live_hosts = {self._config.host(machine.node) for machine in self._machines}
        return bool(contact["error"]) and address not in live_hosts

    def _check_challenge_forwarding(self) -> None:
        if blocked := proxy_ports.find_blocked(self._config, self._machines, HTTP_PORT):
            self._problems.append(
                "The machines cannot pass the certificate authority's challenges to each other, "
                f"because port 80 is blocked {', '.join(blocked)}. Allow TCP connections to that "
                "port at the addresses in NODES."
            )

    def _check_https(self) -> None:
        for address, node in self._node_by_address.items():
            if node in self._missing and (error := self._contact(address, HTTPS_PORT)["error"]):
                self._problems.append(
                    f"{node} cannot be reached on port 443 at {address} ({error}). Open that port "
                    "in your firewall."
                )

    def _resolve(self, domain: str) -> list[str]:
        addresses = network.resolve(self._site, domain)
        # This computer's resolver may hide AAAA records, or remember that the domain had none.
        versions = set(map(_version, addresses))
        answers = on_each(self._machines[:1], lambda item: item.call(network.resolve, domain))
        for address in next(iter(answers.values()), []):
            parsed = ipaddress.ip_address(address)
            # A machine that is named after the domain resolves it to its own local addresses.
            if parsed.version not in versions and not (parsed.is_loopback or parsed.is_link_local):
                addresses.append(address)
        return addresses

    def _contact(self, address: str, port: int, domain: str = "") -> Contact:
        contact = network.contact(self._site, address, port, domain)
        for machine in self._machines:
            if not contact["has_route"]:
                with errors_of(machine.node):
                    contact = machine.call(network.contact, address, port, domain)
        return contact


def _version(address: str) -> int:
    return ipaddress.ip_address(address).version
