"""Encrypts a cluster's traffic with the manual's example files and commands.

Only addresses, paths and the node's name are substituted.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock
from urllib.parse import urlsplit

from tests.support.harness.cluster import Cluster
from tests.support.harness.forked import ROOT
from tests.support.harness.servers import Server
from tests.support.needs import find

EXAMPLES = ROOT / "docs/examples/deployment/tls"
PROXIES = {"nginx": "nginx.conf", "haproxy": "haproxy.cfg", "caddy": "Caddyfile"}
"""The example file for each program."""

# These templates confine a proxy to its directory and to loopback without changing its limits.
NGINX = """
daemon off;
master_process off;
pid nginx.pid;
error_log stderr;
events {}
http {
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
%s
}
"""
CADDY = """{
    admin off
    auto_https off
    ocsp_stapling off
    servers {
        protocols h1 h2
    }
}
%s
"""
FRAMES = {"nginx": NGINX, "haproxy": "%s", "caddy": CADDY}
ARGUMENTS = {
    "nginx": "-e stderr -p {directory} -c {directory}/config",
    "haproxy": "-db -f config",
    "caddy": "run --adapter caddyfile --config config",
}


def tls_settings(cluster: Cluster, name: str, *, proxied: bool = False) -> dict[str, Any]:
    """Return what the manual adds to a node's `RAFTDJANGO`."""
    own = (EXAMPLES / "settings.py").read_text()
    behind_proxy = (EXAMPLES / "behind_proxy.py").read_text()
    variables: dict[str, Any] = {"os": os, "RAFTDJANGO": {}}
    with mock.patch.dict(os.environ, RAFTDJANGO_NODE_ID=name):
        exec(_localized(own + behind_proxy * proxied, cluster, name), variables)
    return variables["RAFTDJANGO"]


def make_certificates(cluster: Cluster) -> Path:
    """Run the manual's command for the cluster's `NODES`, and return the directory."""
    page = (ROOT / "docs/guides/manual-deployment.md").read_text()
    (line,) = re.findall(r"`python manage\.py (raftcerts [^`]*)`", page)
    command, directory = shlex.split(line)
    made = cluster.manage("n1", command, str(cluster.directory / directory))
    assert made.returncode == 0, made.stdout + made.stderr
    return cluster.directory / directory


@contextmanager
def encrypted(
    cluster: Cluster, proxy: str = "", edit: Callable[[str], str] = str
) -> Iterator[None]:
    """Set up TLS for nodes that have not started yet.

    Each node either uses the built-in TLS or gets its own proxy. `edit` can modify the proxy's
    configuration block.
    """
    for name in cluster.names:
        if proxy:
            cluster.move_behind_proxy(name)
        cluster.own_settings[name] = tls_settings(cluster, name, proxied=bool(proxy))
    cluster.urls |= cluster.own_settings["n1"]["NODES"]
    make_certificates(cluster)
    with ExitStack() as stack:
        for name in cluster.names if proxy else ():
            stack.enter_context(closing(_proxy(cluster, name, proxy, edit))).start()
        yield


def _proxy(cluster: Cluster, name: str, proxy: str, edit: Callable[[str], str]) -> Server:
    directory = cluster.directory / name / proxy
    directory.mkdir()
    block = (EXAMPLES / PROXIES[proxy]).read_text()
    block = _localized(edit(block).replace("n1", name), cluster, name, as_n1=True)
    (directory / "config").write_text(FRAMES[proxy] % block)
    program = find(proxy)
    port = urlsplit(cluster.urls[name]).port
    assert program, f"there is no {proxy} here"
    assert port
    return Server(
        [program, *(argument.format(directory=directory) for argument in ARGUMENTS[proxy].split())],
        port=port,
        log=directory / "log",
        environment={"HOME": str(directory)},
        cwd=directory,
    )


def _localized(text: str, cluster: Cluster, name: str, *, as_n1: bool = False) -> str:
    """Substitute the cluster's addresses and paths. With `as_n1`, also replace n1 with `name`."""
    for number, node in enumerate([name] if as_n1 else cluster.names, 1):
        text = text.replace(f"10.0.0.{number}:7001", urlsplit(cluster.urls[node]).netloc)
    text = text.replace("10.0.0.1", "127.0.0.1")
    text = text.replace("127.0.0.1:7101", cluster.listen.get(name, ""))
    return text.replace("/etc/mysite/tls", str(cluster.directory / "tls"))
