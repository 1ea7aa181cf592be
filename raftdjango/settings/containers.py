"""Read the settings of a container from its environment, so that all sites can share one image."""

from __future__ import annotations

import os
import re
import socket
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from django.core.exceptions import ImproperlyConfigured

from raftdjango.conf import NODE_ID_VARIABLE
from raftdjango.settings.arguments import is_host_name
from raftdjango.settings.backups import QUERY_OPTIONS, is_valid_location
from raftdjango.settings.proxy import parse_networks, use_platform_proxy

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftdjango.settings.namespace import Namespace

DOMAIN_VARIABLE = "RAFTDJANGO_DOMAIN"
BACKUPS_VARIABLE = "RAFTDJANGO_BACKUPS"
PEERS_VARIABLE = "RAFTDJANGO_PEERS"
DATA_DIRECTORY = "/data"
SOLE_NODE = "n1"
"""The id of a node without peers. The host name would change with every container."""
DRAIN_S = 5
"""With several nodes, this is the default drain time. Docker kills a container after 10 seconds."""
MAX_AUTO_WORKERS = 2
"""A container often sees a plan's ceiling or a whole shared node, rather than memory that has been
bought for it. Each idle process then adds to the bill, or crowds out other containers."""
PEER = re.compile(r"(?:(?P<id>[^='\"]+)=)?(?:(?P<scheme>https?)://)?(?P<address>[^/=]+)/?")


def describe_quotes(variable: str, value: str) -> str | None:
    """Return a message if a value has kept the quotes that were meant for a shell."""
    if not re.fullmatch(r"""(["']).*\1""", value.strip(), re.DOTALL):
        return None
    return (
        f"The value of {variable} includes its quotes. Remove them, because 'docker run "
        "--env-file' and most platforms pass them on."
    )


def _read(variable: str) -> str:
    value = os.environ.get(variable, "")
    if message := describe_quotes(variable, value):
        raise ImproperlyConfigured(message)
    return value


def _words(variable: str) -> list[str]:
    return _read(variable).replace(",", " ").split()


def read_domain(domain: Any, *, https: bool) -> tuple[Any, bool]:
    """Return the site's domains, and whether it uses HTTPS. The prefix `http://` turns that off."""
    words = _words(DOMAIN_VARIABLE)
    if not words:
        return domain, https
    try:
        hosts = [_host_of(word if "://" in word else f"//{word}") for word in words]
    except ValueError:
        hosts = [""]
    if not all(map(is_host_name, hosts)):
        raise ImproperlyConfigured(
            f"{DOMAIN_VARIABLE} is invalid. It must list host names, separated by commas."
        )
    return hosts, https and not words[0].startswith("http://")


def _host_of(url: str) -> str:
    host = urlsplit(url).hostname or ""
    return f"[{host}]" if ":" in host else host


def read_backups(settings: Namespace, backups: Any) -> Any:
    """Return the location for the archive and the backups."""
    value = _read(BACKUPS_VARIABLE).strip()
    if value.lower() == "none":
        return None
    if value and not is_valid_location(settings, value):
        raise ImproperlyConfigured(
            f"{BACKUPS_VARIABLE} is invalid. It must be 'none', an absolute path outside the "
            "project, or an s3://, gs:// or azure:// URL without credentials. An s3:// URL "
            f"supports only these parameters: {', '.join(QUERY_OPTIONS['s3'])}."
        )
    return value or backups


def read_machines(machines: Mapping[str, str] | None) -> Mapping[str, str]:
    """Return each node's address. Peers use plain HTTP unless their addresses say otherwise."""
    peers: dict[str, str] = {}
    for number, word in enumerate(_words(PEERS_VARIABLE), 1):
        try:
            node, url = _parse_peer(word, number)
        except ValueError:
            node = url = ""
        if not node or node in peers or url in peers.values():
            raise ImproperlyConfigured(
                f"{PEERS_VARIABLE} has an invalid or repeated item: {word!r}. List every node "
                "once, as in n1=10.0.0.1,n2=10.0.0.2,n3=10.0.0.3. Put an IPv6 address in brackets."
            )
        peers[node] = url
    sole_node = _read(NODE_ID_VARIABLE) or SOLE_NODE
    return peers or machines or {sole_node: "http://127.0.0.1"}


def _parse_peer(word: str, number: int) -> tuple[str, str]:
    match = PEER.fullmatch(word)
    if match is None:
        raise ValueError(word)
    url = f"{match['scheme'] or 'http'}://{match['address']}"
    host = _host_of(url)
    if not is_host_name(host) or urlsplit(url).port == 0:
        raise ValueError(word)
    is_ip_address = re.fullmatch(r"[\d.]+|.*:.*", host)
    return match["id"] or (f"n{number}" if is_ip_address else _first_label(host)), url


def _first_label(host: str) -> str:
    return host.partition(".")[0].lower()


def use_container(settings: Namespace, balancer: object, *, https: bool) -> None:
    """Complete the settings for `raftdjango run`, once `NODES` has been set."""
    options = settings["RAFTDJANGO"]
    nodes = options["NODES"]
    deploy = options["DEPLOY"]
    deploy["CONTAINER"] = True
    if balancer is not None:
        deploy["BALANCER"] = parse_networks("balancer", balancer)
    use_platform_proxy(settings)
    if not https:  # Without TLS, there may be no proxy, so whoever connects may be a visitor.
        deploy.setdefault("BALANCER", [])
    deploy.setdefault("DRAIN_S", DRAIN_S if len(nodes) > 1 else 0)
    deploy.setdefault("MAX_AUTO_WORKERS", MAX_AUTO_WORKERS)
    node = options.setdefault("NODE_ID", _find_node_id(nodes))
    if node not in nodes:
        raise ImproperlyConfigured(
            f"This container cannot tell which node it is, because {node!r} is not one of "
            f"{', '.join(nodes)}. Set {NODE_ID_VARIABLE}, or give the container that host name."
        )
    address = urlsplit(nodes[node])
    if address.hostname != "127.0.0.1":
        # The other nodes may know this container by an address of its host.
        any_address = "[::]" if socket.has_dualstack_ipv6() else "0.0.0.0"  # noqa: S104
        options.setdefault("LISTEN", f"{any_address}:{address.port}")


def _find_node_id(nodes: Mapping[str, str]) -> str:
    if node := os.environ.get(NODE_ID_VARIABLE):
        return node
    # On Fly, the host name is random, and only a process group has a stable address.
    if (group := os.environ.get("FLY_PROCESS_GROUP", "")) in nodes:
        return group
    host = _first_label(socket.gethostname())
    matches = [node for node, url in nodes.items() if _first_label(_host_of(url)) == host]
    if host not in nodes and len(nodes) == 1:
        matches = list(nodes)
    return matches[0] if host not in nodes and len(matches) == 1 else host
