"""Nodes work behind nginx, with TLS and their own certificate authority."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.harness import Cluster, Server, Worker
from tests.waiting import wait_until

UPGRADE = """
            proxy_http_version 1.1;
            proxy_set_header Upgrade $http_upgrade;
            proxy_set_header Connection "upgrade";"""

SERVER = """
    server {{
        listen 127.0.0.1:{port} ssl;
        location / {{
            proxy_pass http://{target};{upgrade}
        }}
    }}"""

NGINX = """
daemon off;
master_process off;
pid {folder}/nginx.pid;
error_log {folder}/error.log;
events {{}}
http {{
    access_log {folder}/access.log;
    client_body_temp_path {folder}/body;
    proxy_temp_path {folder}/proxy;
    fastcgi_temp_path {folder}/fastcgi;
    uwsgi_temp_path {folder}/uwsgi;
    scgi_temp_path {folder}/scgi;
    ssl_certificate {folder}/node.pem;
    ssl_certificate_key {folder}/node.key;
    {servers}
}}
"""


def openssl(*arguments: str, folder: Path) -> None:
    subprocess.run(["openssl", *arguments], cwd=folder, check=True, capture_output=True)


@pytest.fixture(params=[UPGRADE, ""], ids=["streams", "no-streams"])
def proxied(
    request: pytest.FixtureRequest, bare_cluster: Cluster, tmp_path: Path
) -> Iterator[Cluster]:
    """Each node is called at its proxy, whose limits are nginx's own."""
    nginx = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if nginx is None:
        pytest.skip("needs nginx")
    folder = tmp_path / "nginx"
    folder.mkdir()
    key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")
    openssl(
        *("req", "-x509", *key, "-subj", "/CN=ours", "-keyout", "ca.key", "-out", "ca.pem"),
        folder=folder,
    )
    openssl(
        *("req", "-x509", *key, "-subj", "/CN=nodes", "-keyout", "node.key", "-out", "node.pem"),
        *("-CA", "ca.pem", "-CAkey", "ca.key", "-addext", "subjectAltName=IP:127.0.0.1"),
        folder=folder,
    )
    cluster = bare_cluster
    servers = ""
    for name in cluster.names:
        port, _ = cluster.move_behind_proxy(name)
        cluster.urls[name] = f"https://127.0.0.1:{port}"
        servers += SERVER.format(port=port, target=cluster.listen[name], upgrade=request.param)
    cluster.settings["CA_FILE"] = str(folder / "ca.pem")
    (folder / "nginx.conf").write_text(NGINX.format(folder=folder, servers=servers))
    errors = folder / "error.log"
    command = [nginx, "-e", str(errors), "-p", str(folder), "-c", str(folder / "nginx.conf")]
    with closing(Server(command, port=port, log=errors)) as proxy:
        proxy.start()
        cluster.start()
        yield cluster
        cluster.kill()
        log = folder / "access.log"
        if request.param:
            wait_until(lambda: " 101 " in log.read_text(), "a stream, which is logged at its end")
        else:
            assert " 101 " not in log.read_text()


def seconds_of_a_write(worker: Worker, name: str) -> float:
    began = time.monotonic()
    worker.call("create_item", name)
    return time.monotonic() - began


def test_entries_larger_than_the_proxy_takes_in_a_request(proxied: Cluster) -> None:
    leader = proxied.leader()
    proxied.worker(leader).call("migrate")
    for name in proxied.names:
        worker = proxied.worker(name)
        worker.call("create_item", f"{name}" + "x" * 3_000_000)
        worker.call("create_item", f"{name}, small")
    # No message waits for the next keepalive of its stream, which would cost 0.25 s or more.
    follower = proxied.worker(proxied.followers()[0])
    assert sorted(seconds_of_a_write(follower, f"timed {n}") for n in range(20))[2] < 0.2
    proxied.assert_equal()
    proxied.assert_quiet_logs()
    wait_until(lambda: proxied.leader() == leader, "the same leader")
