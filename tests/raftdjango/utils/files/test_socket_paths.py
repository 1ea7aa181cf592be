"""A socket can be bound and reached at a path of any length, with or without /proc."""

import socket
import stat
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from raftdjango.backends.node_client.node_down import unserved_database_problem
from raftdjango.backends.node_client.stream import Stream
from raftdjango.backends.node_client.wakeups import WakeupConnection
from raftdjango.utils.files import socket_paths
from raftdjango.utils.files.socket_paths import socket_address

MACOS_BYTES_MAX = 103


def simulate_macos(monkeypatch):
    monkeypatch.setattr(socket_paths, "ADDRESS_BYTES_MAX", MACOS_BYTES_MAX)
    monkeypatch.setattr(socket_paths, "DESCRIPTORS", Path("/missing"))


@pytest.mark.parametrize("is_macos", [False, True])
def test_clients_reach_a_socket_with_a_long_path(tmp_path, monkeypatch, is_macos):
    if is_macos:
        simulate_macos(monkeypatch)
    data_dir = tmp_path / ("é" * 120)
    path = data_dir / "default" / "node.sock"
    path.parent.mkdir(parents=True)
    monkeypatch.setattr(tempfile, "tempdir", str(data_dir))
    with socket.socket(socket.AF_UNIX) as listener:
        with socket_address(path) as address:
            assert len(address.encode()) <= MACOS_BYTES_MAX
            listener.bind(address)
        listener.listen()
        assert path.is_socket()
        with closing(Stream(path, deadline=0)) as stream:
            assert stream.is_open
        WakeupConnection(path, "default", tmp_path / "db.sqlite3").close()
        assert unserved_database_problem(data_dir / "other" / "node.sock", "other")


def test_only_a_path_above_the_limit_gets_a_private_temporary_link(monkeypatch):
    simulate_macos(monkeypatch)
    longest = "/node.sock".rjust(MACOS_BYTES_MAX, "x")
    with socket_address(Path(longest)) as address:
        assert address == longest
    with socket_address(Path(f"é{longest[1:]}")) as address:
        directory = Path(address).parents[1]
        assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    assert not directory.exists()
