"""The examples work on three real nodes. They are in one file so that they share the cluster."""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import dns.flags
import dns.message
import dns.rcode
import pytest

from demo_site.layout import Layout
from tests.support.harness import ROOT
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.demo.site import NODES, Site
from tests.system.demo.users import Files, Keys, Measurements, Services

pytestmark = pytest.mark.cluster

VARYING = re.compile(r'[0-9a-f]{32}|(version "?|"index": |shard_)\d+|"expires_at": "[^"]+"')
LEASE = {"address": "10.0.0.1", "port": 80}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    site = Site(tmp_path_factory.mktemp("examples"))
    try:
        site.start()
        site.migrate()
        yield site
    finally:
        site.close()


@pytest.mark.needs("dig", "curl")
def test_the_commands_of_the_readme_print_what_it_shows(site: Site, tmp_path: Path) -> None:
    page = (ROOT / "demo_site/README.md").read_text()
    blocks = re.findall(r"^```sh\n(.*?)^```\n\n```text\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    assert len(blocks) == page.count("```sh") > 0
    (tmp_path / ".digrc").write_text("+timeout=60\n")  # The default is only five seconds.
    shift = site.layout.base_port - Layout().base_port
    for commands, shown in blocks:
        site.catch_up()  # The nodes would catch up while a person types the next command.
        typed = re.sub(r"(?:(?<=0\.1:)|(?<=-p ))\d+", lambda n: str(int(n[0]) + shift), commands)
        done = subprocess.run(
            ["bash", "-e", "-c", typed],
            cwd=ROOT,
            env={"PATH": os.environ["PATH"], "HOME": str(tmp_path)},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        assert VARYING.sub("…", done.stdout + done.stderr) == VARYING.sub("…", shown), commands


def test_all_examples_match_their_oracles_when_the_leader_is_killed(site: Site) -> None:
    keys = Keys(site)
    users = [keys, Services(site), Measurements(site), Files(site)]
    clients = [(user, node) for user in [keys, *users] for node in ("n2", "n3")]
    # Create all keys in advance, so that the threads never resize the dictionary.
    steps = Counter(dict.fromkeys(range(len(clients)), 0))
    stop = threading.Event()

    def use(number: int) -> None:
        user, node = clients[number]
        while not stop.is_set():
            user.step(node)
            steps[number] += 1

    def all_go_on() -> None:
        wanted = steps + Counter(dict.fromkeys(range(len(clients)), 3))
        wait_until(
            lambda: steps >= wanted or any(future.done() for future in running), "more steps"
        )

    site.lead("n1")
    index = site.insist("n1", "GET", "watch/after/").json()["index"]
    with ThreadPoolExecutor(len(clients) + 1) as pool:
        watching = pool.submit(await_keys, site, "n3", "after/", index)
        running = [pool.submit(use, number) for number in range(len(clients))]
        try:
            all_go_on()
            site.kill("n1")
            all_go_on()
        finally:
            stop.set()
            site.insist("n2", "PUT", "kv/after/the-kill", data="seen")
            site.start()
    for future in running:
        future.result()
    assert watching.result() == {"after/the-kill": "seen"}
    site.catch_up()
    for user in users:
        for node in NODES:
            user.check(node)


def await_keys(site: Site, node: str, prefix: str, index: int) -> dict[str, str]:
    """Watch until there is a key with this prefix."""
    while True:
        answer = site.insist(node, "GET", f"watch/{prefix}?after={index}&wait=60").json()
        if answer["pairs"]:
            return {pair["key"]: pair["value"] for pair in answer["pairs"]}
        index = answer["index"]


def test_a_watcher_on_another_node_sees_a_key_expire(site: Site) -> None:
    site.insist("n1", "PUT", "kv/brief/stays", data="1")
    site.insist("n1", "PUT", "kv/brief/goes?ttl=1", data="2")
    index = site.insist("n1", "GET", "watch/brief/").json()["index"]
    answer = site.insist("n2", "GET", f"watch/brief/?after={index}&wait=60").json()
    assert [pair["key"] for pair in answer["pairs"]] == ["brief/stays"]


@pytest.mark.parametrize("after", [0, 10**18])
def test_watcher_with_unknown_index_gets_the_current_index(site: Site, after: int) -> None:
    site.insist("n1", "PUT", "kv/known", data="1")
    answer = site.insist("n1", "GET", f"watch/known?after={after}").json()
    assert 0 < answer["index"] < 10**18
    assert [pair["key"] for pair in answer["pairs"]] == ["known"]


def test_instance_that_does_not_renew_is_removed_from_dns_answers(site: Site) -> None:
    for name, address, ttl in [("a", "10.0.0.1", 1), ("a", "10.0.0.1", 600), ("b", "10.0.0.2", 1)]:
        lease = {**LEASE, "address": address, "ttl": ttl}
        assert site.insist("n1", "PUT", f"services/brief/{name}", json=lease).ok
    site.catch_up()
    wait_until(lambda: site.resolve("n2", "b.brief.demo.test", "A").rcode(), "b to expire")
    (records,) = site.resolve("n2", "BRIEF.Demo.test", "A").answer
    assert (records.ttl, [record.address for record in records]) == (5, ["10.0.0.1"])


@pytest.mark.parametrize(
    ("name", "kind", "code"),
    [
        ("there.demo.test", "AAAA", "NOERROR"),
        ("there.demo.test", "SRV", "NOERROR"),
        ("_there._tcp.demo.test", "A", "NOERROR"),
        ("_tcp.demo.test", "A", "NOERROR"),
        ("demo.test", "A", "NOERROR"),
        ("gone.demo.test", "A", "NXDOMAIN"),
        ("_there._udp.demo.test", "SRV", "NXDOMAIN"),
        ("x.a.there.demo.test", "A", "NXDOMAIN"),
        (r"\000\255.demo.test", "A", "NXDOMAIN"),
        ("there.other.test", "A", "REFUSED"),
    ],
)
def test_dns_response_code_explains_a_missing_answer(
    site: Site, name: str, kind: str, code: str
) -> None:
    site.insist("n1", "PUT", "services/there/a", json={**LEASE, "ttl": 600})
    response = site.resolve("n1", name, kind)
    assert (dns.rcode.to_text(response.rcode()), response.answer) == (code, [])


def test_dns_sends_long_answer_over_tcp_and_ignores_invalid_queries(site: Site) -> None:
    for number in range(12):
        site.insist("n1", "PUT", f"services/many/{'x' * 50}{number}", json={**LEASE, "ttl": 600})
    query = dns.message.make_query("_many._tcp.demo.test", "SRV")
    address = ("127.0.0.1", site.layout.dns_port("n1"))
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(TIMEOUT_S)
        response = dns.message.make_response(query).to_wire()
        for packet in (b"", b"\xff" * 40, query.to_wire()[:-3], response, query.to_wire()):
            udp.sendto(packet, address)
        first = udp.recv(65535)
    assert len(first) <= 512
    assert dns.message.from_wire(first).flags & dns.flags.TC
    assert len(site.resolve("n1", "_many._tcp.demo.test", "SRV").answer[0]) == 12


def test_expired_points_are_excluded_and_deleted_in_every_shard(site: Site) -> None:
    def keep(name: str, days: int | None) -> str:
        return site.insist("n1", "PUT", f"series/{name}", json={"keep_days": days}).json()["shard"]

    now = datetime.now(UTC)
    names = {}
    points = [{"time": (now - timedelta(days)).isoformat(), "value": days} for days in (1, 3, 5)]
    while len(names) < 2:
        name = f"old-{os.urandom(4).hex()}"
        names[keep(name, 2)] = name
    for name in names.values():
        assert site.insist("n2", "PUT", f"series/{name}/all", json=points).ok
        assert site.insist("n3", "GET", f"series/{name}").json() == [{"count": 1, "mean": 1}]
    code = (
        "from demo_site.celery import app; app.loader.import_default_modules(); "
        "print(app.tasks[app.conf.beat_schedule['delete old points']['task']]())"
    )
    assert site.manage("n2", "shell", "-c", code) == "4"
    for name in names.values():
        keep(name, None)
        assert site.insist("n3", "GET", f"series/{name}").json() == [{"count": 1, "mean": 1}]


def test_uploaded_page_is_served_as_a_download_until_deleted(site: Site) -> None:
    stored = site.insist("n1", "POST", "files/", files={"file": ("../Ü x.HTML", b"<p>")})
    path = f"files/{stored.json()['id']}"
    assert stored.headers["Location"] == site.layout.site_url("n1") + path
    assert path.endswith(".html")
    fetched = site.insist("n2", "GET", path, headers={"Accept": "image/png"})
    assert (fetched.content, fetched.headers["Content-Type"]) == (
        b"<p>",
        "application/octet-stream",
    )
    assert [site.insist("n2", "DELETE", path).status_code for _ in range(2)] == [204, 404]
    assert site.insist("n2", "GET", path).status_code == 404


def body(data: Any) -> dict[str, Any]:
    text = data if isinstance(data, str | bytes) else json.dumps(data)
    return {"data": text, "headers": {"Content-Type": "application/json"}}


NOT_WHAT_IS_ASKED = [
    "",
    "{",
    b"\xff",
    "null",
    "7",
    '"a"',
    "[7]",
    "[null]",
    "[" * 100_000,
    "9" * 5000,
]
BAD_INPUT: list[tuple[int, str, str, dict[str, Any]]] = [
    *((400, "PUT", f"kv/bad?ttl={ttl}", {}) for ttl in ("0", "", "x", "1.5", "9" * 30)),
    *((400, "GET", f"watch/?{q}", {}) for q in ("after=-1", f"after={2**63}", "wait=61")),
    *((400, method, "kv/bad%00", {}) for method in ("GET", "PUT", "DELETE")),
    (400, "GET", "kv/bad?consistent=perhaps", {}),
    (400, "PUT", "kv/bad", {"headers": {"If-Match": "7"}}),
    (400, "PUT", "kv/bad", {"headers": {"If-None-Match": ""}}),
    (400, "PUT", "kv/bad", {"headers": {"Transfer-Encoding": "chunked"}}),
    (412, "PUT", "kv/bad", {"headers": {"If-Match": "*"}}),
    *(
        (400, "PUT", path, body(text))
        for path in ("services/bad/a", "series/bad", "series/good/bad")
        for text in NOT_WHAT_IS_ASKED
    ),
    *(
        (400, "PUT", f"services/{names}", body(LEASE))
        for names in ("Bad/a", "bad/a.b", "bad/-a", "_bad/a", "bad/a%00", f"{'b' * 63}/a")
    ),
    *(
        (400, "PUT", "services/bad/a", body({**LEASE, field: value}))
        for field, values in {
            "address": ["::1", "10.0.0", "10.0.0.01", "::ffff:10.0.0.1", "", 7, None, [], "\ud800"],
            "port": [0, 65536, "x", None, 1e999],
            "ttl": [0, 10**30, None],
        }.items()
        for value in values
    ),
    (415, "PUT", "services/bad/a", {"data": LEASE}),
    (404, "DELETE", "services/bad/a", {}),
    *((400, "PUT", "series/bad", body({"keep_days": days})) for days in (0, 10**9, "x")),
    (400, "PUT", "series/bad", body({})),
    *((400, "PUT", f"series/{name}", body({"keep_days": 1})) for name in ("b%00", "b" * 300)),
    *(
        (400, "PUT", "series/good/bad", body([{}, {field: value}]))
        for field, values in {
            "time": ["soon", 7, None, "2026-02-30T00:00Z", "0001-01-01T00:00+01:00"],
            "value": ["x", "nan", float("nan"), 1e999, 1e308, 10**400, []],
            "properties": [[], None, {"a": {}}, {"a": "\0"}, {"1": "a"}, {"\ud800": None}],
        }.items()
        for value in values
    ),
    (400, "PUT", "series/good/bad", body([{}] * 10_001)),
    (413, "PUT", "series/good/bad", body(" " * (2 * 1024**2 + 1))),
    *(
        (400, "GET", f"series/good?{query}", {})
        for query in ("by=0", "by=a%22b", "by=", "every=eon", "since=x", "until=0000-01-01")
    ),
    (404, "GET", "series/bad", {}),
    (404, "PUT", "series/bad/bad", body([])),
    # Mistyped or misplaced input would otherwise be silently ignored.
    (400, "PUT", "series/good/bad", body([{"timestamp": "2026-06-01T09:10Z", "val": 1}])),
    (400, "PUT", "series/good/bad", body([{"value": True}])),
    (400, "PUT", "series/good/bad", body('[{"value": 1, "value": 2}]')),
    (400, "PUT", "series/good/bad", body([{"\ud800": 1}])),
    (400, "PUT", "series/bad", body({"keep_days": None, "keep_hours": 1})),
    *((400, "GET", f"series/good?{query}", {}) for query in ("from=2026-01-01", "by=a&by=b")),
    *((400, "PUT", "services/bad/a", body({**LEASE, name: 1})) for name in ("tll", "expires_at")),
    (400, "PUT", "services/bad/a?ttl=600", body(LEASE)),
    *((400, "PUT", f"kv/bad?{query}", {}) for query in ("tll=3", "ttl=3&ttl=9", "prevValue=a")),
    *((400, "GET", path, {}) for path in ("kv/bad?consistant=true", "kv/bad?wait=5", "watch/?a=1")),
    (400, "DELETE", "kv/bad?recursive=true", {}),
    (400, "POST", "files/", {"files": [("file", b"x"), ("file", b"y")]}),
    (400, "POST", "files/", {"files": {"file": b"x"}, "data": {"ttl": 3}}),
    (400, "POST", "files/", {}),
    (400, "POST", "files/", {"files": {"other": b"x"}}),
    (400, "POST", "files/", {"files": {"file": ("..", b"x")}}),
    (400, "POST", "files/", {"data": "x", "headers": {"Content-Type": "multipart/form-data"}}),
    (415, "POST", "files/", body({})),
    *((400, method, "files/a%00", {}) for method in ("GET", "DELETE")),
    (404, "GET", f"files/{'0' * 32}", {}),
]


def test_bad_input_is_rejected_with_a_reason_and_stores_nothing(site: Site) -> None:
    site.insist("n1", "PUT", "series/good", json={"keep_days": None})
    too_large = (413, "POST", "files/", {"files": {"file": bytes(64 * 1024**2 + 1)}})
    for status, method, path, options in [*BAD_INPUT, too_large]:
        response = site.insist("n1", method, path, **options)
        case = f"{method} {path} {str(options.get('data'))[:100]}: {response.text[:300]}"
        assert response.status_code == status, case
        assert response.text.strip(), case
        assert "html" not in response.headers["Content-Type"], case
    assert site.insist("n1", "GET", "watch/bad").json()["pairs"] == []
    assert site.resolve("n1", "bad.demo.test", "A").rcode() == dns.rcode.NXDOMAIN
    assert site.insist("n1", "GET", "series/good").json() == [{"count": 0, "mean": None}]


def test_truncated_value_is_not_stored(site: Site) -> None:
    with socket.create_connection(("127.0.0.1", site.layout.site_port("n1")), TIMEOUT_S) as client:
        client.sendall(b"PUT /kv/cut HTTP/1.0\r\nHost: localhost\r\nContent-Length: 9\r\n\r\nhalf")
        client.shutdown(socket.SHUT_WR)
        with client.makefile("rb") as answer:
            assert b" 400 " in answer.readline()
    assert site.insist("n1", "GET", "kv/cut").status_code == 404
