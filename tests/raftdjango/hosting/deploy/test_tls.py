import itertools
import ssl
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography import x509

from raftdjango.hosting.deploy import tls
from raftdjango.hosting.deploy.remote import provisioning, proxy, releases
from raftdjango.ops.certificates import issue_disposable, make_certificates
from raftdjango.ops.errors import OperationAborted

HOSTS = {"n1": "192.0.2.1", "n2": "two.invalid", "n3": "[2001:db8::3]"}


class Host:
    def __init__(self, node, directory):
        self.node = node
        self.site = SimpleNamespace(
            name="shop", tls_directory=directory, node_url=f"https://{HOSTS[node]}:7001"
        )
        self.on_reload = lambda: None
        directory.mkdir()
        self.paths = {name: str(directory / name) for name in ("ca_file", "cert_file", "key_file")}

    def call(self, function, *args):
        if function is releases.find_build:
            return {"paths": {"tls": self.paths}}
        if function is proxy.reload_if_outdated:
            return self.on_reload()
        return function(self.site, *args)

    def read(self):
        return {name: Path(path).read_text() for name, path in self.paths.items()}


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    monkeypatch.setattr(
        provisioning.durable, "write_text", lambda path, text, **_: path.write_text(text)
    )
    monkeypatch.setattr(provisioning, "progress", lambda text: None)
    return [Host(node, tmp_path / node) for node in HOSTS]


def install(hosts):
    tls.install_certificates(hosts, {host.node: host.paths for host in hosts})


def assert_all_trust_each_other(hosts):
    for client_host, server_host in itertools.permutations(hosts, 2):
        client_context = ssl.create_default_context(cafile=client_host.paths["ca_file"])
        client_context.verify_flags |= ssl.VERIFY_X509_STRICT
        server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server_context.load_cert_chain(
            server_host.paths["cert_file"], server_host.paths["key_file"]
        )
        up = ssl.MemoryBIO()
        down = ssl.MemoryBIO()
        name = HOSTS[server_host.node].strip("[]")
        client = client_context.wrap_bio(down, up, server_hostname=name)
        server = server_context.wrap_bio(up, down, server_side=True)
        for side in (client, server) * 2:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        assert client.getpeercert()


def test_certificates_are_issued_once(hosts):
    install(hosts)
    assert_all_trust_each_other(hosts)
    files = [host.read() for host in hosts]
    install(hosts)
    assert [host.read() for host in hosts] == files


def test_skipped_machine_learns_of_a_new_machine_in_the_next_deploy(hosts):
    install(hosts[:2])
    install(hosts[1:])
    install(hosts)
    assert_all_trust_each_other(hosts)


def test_own_certificates_are_kept_when_a_machine_is_added(hosts, tmp_path):
    own = tmp_path / "own"
    list(make_certificates(own, {"n1": HOSTS["n1"]}, days=1))
    for name, file in {"ca_file": "ca.crt", "cert_file": "n1.crt", "key_file": "n1.key"}.items():
        Path(hosts[0].paths[name]).write_text((own / file).read_text())
    install(hosts)
    with pytest.raises(OperationAborted, match="Omit --new-certificates"):
        tls.replace_certificates(hosts, "release")
    assert hosts[0].read()["cert_file"] == (own / "n1.crt").read_text()
    assert_all_trust_each_other(hosts)


def test_new_certificates_revoke_those_of_a_removed_machine(hosts, tmp_path):
    install(hosts)
    *remaining, removed = hosts
    list(make_certificates(tmp_path / "replicas", {"r1": "192.0.2.9"}, days=1))
    replicas_authority = (tmp_path / "replicas/ca.crt").read_text()
    provisioning.add_authorities(None, hosts[0].paths["ca_file"], replicas_authority)
    hosts[0].on_reload = lambda: assert_all_trust_each_other(remaining)

    tls.replace_certificates(remaining, "release")
    install(remaining)

    assert_all_trust_each_other(remaining)
    assert replicas_authority in hosts[0].read()["ca_file"]
    removed.paths["ca_file"] = hosts[0].paths["ca_file"]
    for host in remaining:
        with pytest.raises(ssl.SSLCertVerificationError):
            assert_all_trust_each_other([host, removed])


def test_a_replacement_that_stopped_after_the_key_is_completed(hosts, monkeypatch):
    def write_text(path, text, **options):
        if path.name == "cert_file":
            raise OperationAborted("The disk is full.")
        path.write_text(text)

    install(hosts)
    with monkeypatch.context() as patch:
        patch.setattr(provisioning.durable, "write_text", write_text)
        with pytest.raises(OperationAborted, match="again with --new-certificates"):
            tls.replace_certificates(hosts, "release")
    install(hosts)
    assert_all_trust_each_other(hosts)
    tls.replace_certificates(hosts, "release")
    assert hosts[0].read()["ca_file"].count("BEGIN") == 1


def test_certificate_is_due_in_its_last_year_or_for_a_new_address():
    pem = issue_disposable({"n1": "192.0.2.1"}, tls.VALIDITY_DAYS)[1]["n1"][0]
    certificate = x509.load_pem_x509_certificate(pem.encode())
    now = datetime.now(UTC)
    assert not tls.is_due(certificate, "192.0.2.1", now + timedelta(days=3 * 365))
    assert tls.is_due(certificate, "192.0.2.1", now + timedelta(days=4 * 365 + 1))
    assert tls.is_due(certificate, "192.0.2.2", now)


def test_invalid_certificate_is_replaced_after_it_is_deleted(hosts):
    path = Path(hosts[0].paths["cert_file"])
    path.write_text("text")
    with pytest.raises(OperationAborted, match="Delete the file"):
        install(hosts)
    path.unlink()
    install(hosts)
    assert_all_trust_each_other(hosts)
