"""With host names in `NODES`, a node listens on a reachable address or explains why it cannot."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path
from typing import Any

import pytest

from raftdjango.conf import Settings
from raftdjango.node.errors import StartupError
from raftdjango.node.link.http.address import check_address
from raftdjango.node.link.http.server import bind
from raftdjango.node.member import RaftNode

NAMES = {f"n{n}": f"http://app{n}:7001" for n in (1, 2, 3)}
ELSEWHERE = {"app2": ["192.0.2.2"], "app3": ["192.0.2.3"]}


@pytest.fixture
def hosts(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[str]]:
    """A fake /etc/hosts. No other name resolves."""
    hosts: dict[str, list[str]] = {}

    def getaddrinfo(host: str, port: int, **kwargs: Any) -> list[tuple[Any, ...]]:
        if host not in hosts:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, port)) for address in hosts[host]
        ]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return hosts


@pytest.mark.parametrize("others", [ELSEWHERE, {}], ids=["known", "no name server yet"])
def test_hostname_that_resolves_to_loopback_fails_before_any_write(
    hosts: dict[str, list[str]], tmp_path: Path, others: dict[str, list[str]]
) -> None:
    hosts |= {"app1": ["127.0.1.1"], **others}
    settings = Settings(nodes=NAMES, secret="x" * 32, data_dir=tmp_path / "raft")

    async def start() -> None:
        await RaftNode(settings, {"default": tmp_path / "db.sqlite3"}).start()

    with pytest.raises(
        StartupError, match=r"app1 resolves to 127\.0\.1\.1 on this machine"
    ) as rejected:
        asyncio.run(start())
    assert "Set RAFTDJANGO['LISTEN'] to \"0.0.0.0:7001\"" in str(rejected.value)
    assert list(tmp_path.iterdir()) == []


def test_listen_with_same_loopback_hostname_is_rejected(hosts: dict[str, list[str]]) -> None:
    hosts |= {"app1": ["127.0.1.1"], **ELSEWHERE}
    with pytest.raises(StartupError, match="app1 resolves to"):
        check_address(Settings(nodes=NAMES, listen="app1:7001"))


@pytest.mark.parametrize(
    "settings",
    [
        Settings(nodes=NAMES, listen="0.0.0.0:7001"),
        Settings(nodes=NAMES, listen="127.0.0.1:7001"),  # The node is behind a proxy.
        Settings(nodes={"n1": NAMES["n1"]}),
        Settings(nodes={"n1": NAMES["n1"], "n2": "http://localhost:7002"}),
        Settings(nodes={**NAMES, "n1": "http://unknown:7001"}),  # `bind` reports this error.
    ],
)
def test_workable_address_settings_are_accepted(
    hosts: dict[str, list[str]], settings: Settings
) -> None:
    hosts |= {"app1": ["127.0.1.1"], **ELSEWHERE}
    check_address(settings)


def test_bind_prefers_non_loopback_address_of_hostname(hosts: dict[str, list[str]]) -> None:
    hosts |= {"app1": ["127.0.1.1", "0.0.0.0"], **ELSEWHERE}
    check_address(Settings(nodes=NAMES))
    with bind("app1", 0, secret="x") as listener:
        assert listener.getsockname()[0] == "0.0.0.0"


def test_bind_to_unknown_hostname_advises_setting_listen(hosts: dict[str, list[str]]) -> None:
    with pytest.raises(StartupError, match=r"app1:7001: .*not known.*set LISTEN"):
        bind("app1", 7001, secret="x")
