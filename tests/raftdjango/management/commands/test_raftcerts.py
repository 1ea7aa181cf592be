"""`raftcerts` makes certificates that nodes accept, and never loses a key."""

from __future__ import annotations

import ssl
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from raftdjango.backends.node_client.peer_trust import client_context
from raftdjango.conf import Settings
from raftdjango.formats.wire.authority import authority_certificates
from raftdjango.node.link.http.tls import ServerCertificate

NODES = {"n1": "https://10.0.0.1:7001", "n2": "https://App2.example:7001", "n3": "http://[::1]:1"}


@pytest.fixture
def directory(tmp_path: Path, settings: Any) -> Path:
    directory = tmp_path / "tls"
    settings.RAFTDJANGO = {"NODE_ID": "a laptop", "NODES": NODES, "CA_FILE": directory / "ca.crt"}
    return directory


def raftcerts(*arguments: object) -> str:
    printed = StringIO()
    call_command("raftcerts", *map(str, arguments), stdout=printed)
    return printed.getvalue()


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def days_left(directory: Path, name: str) -> int:
    """Return how many more days peers will accept a node's certificate under strict checks."""
    ca_file, cert_file, key_file = (
        str(directory / f) for f in ("ca.crt", f"{name}.crt", f"{name}.key")
    )
    node = Settings(name, NODES, ca_file=ca_file, cert_file=cert_file, key_file=key_file)
    client_context(node).verify_flags |= ssl.VERIFY_X509_STRICT
    validity = ServerCertificate(node).validity()
    assert not validity.fault
    return round(validity.seconds_left() / 86400)


def test_one_command_makes_all_files(directory: Path) -> None:
    assert f"{directory}/n2.crt: certificate for app2.example, valid until" in raftcerts(directory)
    assert [days_left(directory, name) for name in NODES] == [1825] * 3
    assert len(contents(directory)) == 8
    assert {path.stat().st_mode & 0o777 for path in directory.glob("*.key")} == {0o600}


def test_a_second_run_renews_and_adds_but_keeps_keys_and_authority(directory: Path) -> None:
    raftcerts(directory, "n1", "n2")
    before = contents(directory)
    raftcerts(directory, "n2", "n3", "--days", 30000)
    changed = {name for name, text in contents(directory).items() if before.get(name) != text}
    assert changed == {"n2.crt", "n3.crt", "n3.key"}
    assert days_left(directory, "n2") == 20 * 365, "no longer than the authority"


@pytest.mark.parametrize(
    ("file", "source", "said"),
    [
        ("ca.key", None, "its key ca.key is missing"),
        ("ca.crt", None, "n1.crt cannot be replaced.*not signed by"),
        ("ca.key", "other/ca.key", "does not match the certificate"),
        ("ca.key", "tls/ca.crt", "is not an unencrypted EC or RSA key"),
        ("n3.crt", "other/n3.crt", "n3.crt cannot be replaced.*not signed by"),
        ("n3.crt", "tls/n3.key", "is not a certificate"),
    ],
)
def test_mismatched_files_are_rejected_and_left_unchanged(
    directory: Path, file: str, source: str | None, said: str
) -> None:
    raftcerts(directory)
    raftcerts(directory.with_name("other"))
    (directory / file).unlink()
    if source:
        (directory / file).write_bytes((directory.parent / source).read_bytes())
    before = contents(directory)
    with pytest.raises(CommandError, match=said):
        raftcerts(directory)
    assert contents(directory) == before


@pytest.mark.parametrize(
    ("nodes", "arguments", "said"),
    [
        (NODES, ["n4"], "Add 'n4' to"),
        (NODES, ["--days=0"], "between 1 and"),
        ({"n1": "10.0.0.1"}, [], "is invalid"),
        ({"../n1": NODES["n1"]}, [], "is invalid"),
        ({"CA": NODES["n1"]}, [], "files of the certificate authority"),
    ],
)
def test_invalid_nodes_or_arguments_are_rejected(
    directory: Path, settings: Any, nodes: Any, arguments: Any, said: str
) -> None:
    settings.RAFTDJANGO = {"NODES": nodes}
    with pytest.raises(CommandError, match=said):
        raftcerts(directory, *arguments)
    assert not directory.exists()


def test_the_derived_authorities_are_printed(settings: Any) -> None:
    settings.RAFTDJANGO = {"NODES": NODES}
    with pytest.raises(CommandError, match="either a directory or --authority"):
        raftcerts()
    with pytest.raises(CommandError, match="is not set"):
        raftcerts("--authority")
    settings.RAFTDJANGO = {"NODES": NODES, "SECRET": "old", "SECRET_FALLBACKS": ["new"]}
    assert raftcerts("--authority") == authority_certificates(["old", "new"])
