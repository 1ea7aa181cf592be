"""Check the assumptions of `proxy_model.py` against real sockets, Caddy and Pebble."""

import json
import socket
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftdjango.hosting.deploy.config import Config
from raftdjango.hosting.deploy.remote import acme, network, ports, probes, proxy_config
from raftdjango.hosting.proxy.options import Forwarding, Proxy
from raftdjango.hosting.proxy.servers import caddy_config
from tests.raftdjango.hosting.proxy import conftest as proxy_fixtures
from tests.raftdjango.hosting.proxy.pebble import DOMAIN, Pebble
from tests.support.waiting import TIMEOUT_S, wait_until

create = proxy_fixtures.create
directory = proxy_fixtures.directory

NODES = {"n1": "https://n1.invalid:7001", "n2": "https://n2.invalid:7001"}
SITE = Config(name="shop", nodes=NODES).site("n1")


@pytest.fixture(autouse=True)
def generous_timeouts(monkeypatch):
    monkeypatch.setattr(network, "CONNECT_TIMEOUT_S", TIMEOUT_S)
    monkeypatch.setattr(probes, "CONNECT_TIMEOUT_S", TIMEOUT_S)


@pytest.mark.parametrize("domains", [[], [DOMAIN]])
@pytest.mark.parametrize("balancer", [None, [], ["10.0.0.9"]])
def test_deploy_understands_the_generated_configuration(domains, balancer):
    options = {"name": "shop", "port": 8000, "domains": domains, "balancer": balancer}
    forwarding = Forwarding(
        port=7002, ca_file="/ca", cert_file="/crt", key_file="/k", secrets=["s"]
    )
    hosts = {node: f"{node}.invalid" for node in NODES}
    proxy = Proxy(hosts=hosts, request_timeout_s=60, forwarding=forwarding, **options)
    text = json.dumps(caddy_config(proxy, "n1"))
    assert proxy_config.ports(text) == Config(nodes=NODES, **options).ports
    assert proxy_config.domains(text) == domains
    assert proxy_config.certificate_files(text) == ["/ca", "/crt"]


@pytest.mark.parametrize("access_log", [False, True])
def test_peers_and_probes_accept_the_largest_headers_of_a_visitor(access_log):
    """Caddy's default limit depends on its version."""
    options = {"name": "shop", "port": 8000, "domains": ["shop.test"], "access_log": access_log}
    forwarding = Forwarding(
        port=7002, ca_file="/ca", cert_file="/crt", key_file="/k", secrets=["s"]
    )
    hosts = {node: f"{node}.invalid" for node in NODES}
    proxy = Proxy(hosts=hosts, request_timeout_s=60, forwarding=forwarding, **options)
    servers = caddy_config(proxy, "n1")["apps"]["http"]["servers"]
    limits = {name: server["max_header_bytes"] for name, server in servers.items()}
    assert limits["https"] <= min(limits["http"], limits["peers"])


def test_temporary_listener_identifies_the_machine_and_releases_its_port(monkeypatch):
    listener = socket.create_server((proxy_fixtures.new_address(), 0))
    address = listener.getsockname()
    assert ports._bind(address[1]) is None
    monkeypatch.setattr(ports, "_own_ports", lambda site: set())
    monkeypatch.setattr(ports, "_bind", lambda port: listener)
    ports.start_listening(SITE, address[1])
    try:
        with socket.create_connection(address):  # A silent visitor must not block the check.
            assert network.contact(SITE, *address, DOMAIN)["identity"] == "shop n1"
    finally:
        ports.stop_listening(SITE)
    assert network.contact(SITE, *address)["error"]


@pytest.mark.needs("caddy", "pebble")
def test_steps_to_a_certificate(create, directory, monkeypatch):
    def configure(domains):
        caddy.config = json.loads(proxy_config.restrict(text, domains, serve_https=False))

    with ExitStack() as cleanup:
        pebble = Pebble(directory, cleanup)
        [machine] = create(1, domains=[DOMAIN], acme_url=pebble.url, authority=pebble.api_authority)
        caddy = machine.caddy
        text = json.dumps(caddy.config)
        certificates = Path(machine.proxy.state_root, "shop-proxy/certificates")
        site = SimpleNamespace(acme_url=pebble.url, certificates=certificates, proxy_unit="")
        monkeypatch.setattr(
            acme, "try_run", lambda _: SimpleNamespace(stdout=caddy.log.read_text())
        )

        configure([])
        caddy.start()
        contact = network.contact(SITE, machine.host, machine.proxy.http_port, DOMAIN)
        assert contact["identity"] == "shop n1"

        configure([DOMAIN])
        caddy.reload()
        assert "connection refused" in wait_until(lambda: acme._last_error(site, 0), "an error")

        pebble.start(target=machine)
        caddy.reload()
        wait_until(lambda: not acme.missing_certificates(site, [DOMAIN]), "the certificate")
        assert network.contact(SITE, machine.host, machine.proxy.https_port)["error"]

        caddy.config = json.loads(text)
        caddy.reload()
        url = f"https://{machine.host}:{machine.proxy.https_port}"
        assert wait_until(lambda: probes._get(url, "/", {"Host": DOMAIN}), "HTTPS").status == 200
        site.acme_url = "https://other.invalid/dir"
        assert acme.missing_certificates(site, [DOMAIN]) == [DOMAIN]
