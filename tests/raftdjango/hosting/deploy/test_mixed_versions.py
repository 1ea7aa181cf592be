"""The deploy keeps the files of release 0.9 usable, and changes them only if versions are mixed."""

import itertools
import json
import ssl
import threading
from contextlib import suppress
from io import StringIO
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from django.core.management import call_command
from django.test import override_settings

from raftdjango import __version__
from raftdjango.formats.data_dir import plain_peers
from raftdjango.formats.wire.authority import authority_certificates, node_key_pair
from raftdjango.formats.wire.certificate_names import DEPLOY_AUTHORITY
from raftdjango.hosting.deploy.mixed_versions import MixedVersions
from raftdjango.hosting.deploy.remote import installed, mixed_versions, proxy, releases
from raftdjango.ops import certificates
from raftdjango.ops.errors import OperationAborted

HOSTS = {"n1": "192.0.2.1", "n2": "two.invalid", "n3": "2001:db8::3"}
NODES = {
    node: f"https://{f'[{host}]' if ':' in host else host}:7001" for node, host in HOSTS.items()
}
VERSIONS = {"earlier": "0.9.0", "current": __version__}
SETTINGS_LOCK = threading.Lock()
"""A deploy calls the machines in parallel, and here they share one process's settings."""


class Host:
    def __init__(self, node, issued, directory):
        self.node = node
        self.running = "earlier"
        self.secret = "first secret"
        self.on_reload = lambda: None
        self.directory = directory
        directory.mkdir()
        self.paths = {name: directory / name for name in ("CA_FILE", "CERT_FILE", "KEY_FILE")}
        self.install(issued)

    def install(self, issued):
        names = ("ca.crt", f"{self.node}.crt", f"{self.node}.key")
        for path, name in zip(self.paths.values(), names, strict=True):
            path.write_text((issued / name).read_text())

    def call(self, function, *args):
        stand_ins = {
            releases.version_of: VERSIONS.get,
            releases.by_importance: lambda: [self.running],
            installed.find_versions: lambda: [VERSIONS[self.running]],
            proxy.reload_if_outdated: self.on_reload,
            mixed_versions.readmit_and_describe: self._run_raftcerts,
            mixed_versions.end_readmission: lambda path: Path(path).unlink(),
        }
        if function in stand_ins:
            return stand_ins[function](*args)
        return function(SimpleNamespace(name="shop"), *args)

    def _run_raftcerts(self, release_id):
        assert release_id == "current"
        options = {"NODE_ID": self.node, "NODES": NODES, "SECRET": self.secret, **self.paths}
        with SETTINGS_LOCK, override_settings(RAFTDJANGO=options | {"DATA_DIR": self.directory}):
            call_command("raftcerts", "--mixed-versions", stdout=(printed := StringIO()))
        return json.loads(printed.getvalue())

    def read(self, name):
        return self.paths[name].read_text()


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    """Machines with the certificates that a deploy of release 0.9 has issued."""
    monkeypatch.setattr(
        mixed_versions.durable, "write_text", lambda path, text, **_: path.write_text(text)
    )
    monkeypatch.setattr(mixed_versions, "progress", lambda text: None)
    make_name = certificates._x509_name
    with mock.patch.object(
        certificates,
        "_x509_name",
        lambda name: make_name(name.replace("raftdjango authority", DEPLOY_AUTHORITY)),
    ):
        list(certificates.make_certificates(tmp_path / "issued", HOSTS, days=1))
    return [Host(node, tmp_path / "issued", tmp_path / node) for node in HOSTS]


def deploy(hosts, release_id, skipped=()):
    console = mock.Mock()
    steps = MixedVersions(hosts, release_id, console)
    steps.prepare(skipped)
    for host in hosts:
        host.running = release_id
    steps.finish()
    return console


def assert_all_trust_each_other(hosts):
    """Connect as release 0.9 does."""
    for client_host, server_host in itertools.permutations(hosts, 2):
        client_context = ssl.create_default_context(cafile=client_host.paths["CA_FILE"])
        client_context.verify_flags |= ssl.VERIFY_X509_STRICT
        server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server_context.load_cert_chain(
            server_host.paths["CERT_FILE"], server_host.paths["KEY_FILE"]
        )
        up = ssl.MemoryBIO()
        down = ssl.MemoryBIO()
        client = client_context.wrap_bio(down, up, server_hostname=HOSTS[server_host.node])
        server = server_context.wrap_bio(up, down, server_side=True)
        for side in (client, server) * 2:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        assert client.getpeercert()


def assert_derived(hosts, secret):
    for host in hosts:
        assert host.read("CERT_FILE") == node_key_pair(secret, HOSTS[host.node]).certificate
        assert host.read("CA_FILE") == authority_certificates([secret])
    assert_all_trust_each_other(hosts)


def test_the_upgrade_replaces_the_certificates_while_the_machines_trust_each_other(hosts):
    for host in hosts:
        host.on_reload = lambda: assert_all_trust_each_other(hosts)
    assert "Prometheus" in deploy(hosts, "current").warn.call_args[0][0]
    assert_derived(hosts, "first secret")
    assert all(plain_peers.reject_if_due(host.directory) for host in hosts)


def test_a_rollback_readmits_plain_peers_and_follows_a_rotated_secret(hosts):
    deploy(hosts, "current")
    for host in hosts:
        host.secret = "second secret"
        plain_peers.reject_if_due(host.directory)
    deploy(hosts, "current")
    assert_derived(hosts, "first secret")
    assert not any(plain_peers.are_admitted(host.directory) for host in hosts)

    deploy(hosts[1:], "earlier", skipped=["n1"])
    deploy(hosts, "earlier")
    assert_derived(hosts[:1], "second secret")
    assert plain_peers.are_admitted(hosts[0].directory)
    assert not plain_peers.reject_if_due(hosts[0].directory)
    assert_all_trust_each_other(hosts)


def test_own_certificates_are_kept(hosts, tmp_path):
    list(certificates.make_certificates(tmp_path / "own", HOSTS, days=1))
    for host in hosts:
        host.install(tmp_path / "own")
    deploy(hosts, "current")
    assert hosts[0].read("CERT_FILE") == (tmp_path / "own/n1.crt").read_text()
    assert hosts[0].read("CA_FILE") == (tmp_path / "own/ca.crt").read_text()


def test_the_authority_of_the_replicas_stays_trusted(hosts, tmp_path):
    list(certificates.make_certificates(tmp_path / "replicas", {"r1": "192.0.2.9"}, days=1))
    authority = (tmp_path / "replicas/ca.crt").read_text()
    hosts[0].paths["CA_FILE"].write_text(hosts[0].read("CA_FILE") + authority)
    deploy(hosts, "current")
    assert authority in hosts[0].read("CA_FILE")


def test_the_upgrade_cannot_skip_a_machine(hosts):
    with pytest.raises(OperationAborted, match="Deploy without --skip"):
        deploy(hosts[1:], "current", skipped=["n1"])
    assert_all_trust_each_other(hosts)
    deploy(hosts, "current")
    assert_derived(hosts, "first secret")


@pytest.mark.parametrize("failing_write", range(12))
def test_an_interrupted_replacement_is_completed(hosts, monkeypatch, failing_write):
    writes = itertools.count()

    def write_text(path, text, **options):
        if next(writes) == failing_write:
            raise OperationAborted("The disk is full.")
        path.write_text(text)

    monkeypatch.setattr(mixed_versions.durable, "write_text", write_text)
    with pytest.raises(OperationAborted, match="disk is full"):
        deploy(hosts, "current")
    deploy(hosts, "current")
    assert_all_trust_each_other(hosts)
