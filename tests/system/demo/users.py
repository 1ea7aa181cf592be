"""Simulated users, one for each example in the demo.

A user tracks the state that it expects, and checks the nodes against that state. `step()` may run
in several threads at once. Its argument is a node that the test does not kill.
"""

from __future__ import annotations

import random
import statistics
from collections import defaultdict
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import uuid4

import pytest

from tests.system.demo.site import Site


class Keys:
    """Appends to a few keys with compare-and-set, and keeps the expected values in a dictionary."""

    KEYS = ("log/a", "log/b")

    def __init__(self, site: Site) -> None:
        self.site = site
        self.done: list[tuple[int, str, str, str]] = []
        self.uncertain: set[str] = set()
        for key in self.KEYS:
            site.insist("n1", "PUT", f"kv/{key}", data="")

    def step(self, node: str) -> None:
        key = random.choice(self.KEYS)
        word = uuid4().hex[:12]
        old = self.site.insist(node, "GET", f"kv/{key}?consistent=true")
        headers = {"If-Match": old.headers["ETag"]}
        new = self.site.ask(node, "PUT", f"kv/{key}", data=f"{old.text} {word}", headers=headers)
        if new.ok:
            self.done.append((int(new.headers["ETag"].strip('"')), key, old.text, word))
        elif new.status_code == 503 and new.json()["error"] == "CommitUncertain":
            self.uncertain.add(word)
        else:
            assert new.status_code in {412, 503}

    def check(self, node: str) -> None:
        def certain(text: str) -> list[str]:
            return [word for word in text.split() if word not in self.uncertain]

        assert len({version for version, *_ in self.done}) == len(self.done)
        oracle: dict[str, list[str]] = {key: [] for key in self.KEYS}
        for _, key, old, word in sorted(self.done):
            assert certain(old) == oracle[key], "a write succeeded although its key had changed"
            oracle[key].append(word)
        pairs = self.site.insist(node, "GET", "watch/log/").json()["pairs"]
        assert {pair["key"]: certain(pair["value"]) for pair in pairs} == oracle


class Services:
    """Registers service instances, and then moves or removes some of them."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.done: dict[str, tuple[str, int]] = {}

    def step(self, node: str) -> None:
        name = uuid4().hex[:12]
        for _ in range(2):
            address = f"10.1.{random.randrange(256)}.1"
            port = random.randint(1, 65535)
            lease = {"address": address, "port": port, "ttl": 3600}
            assert self.site.insist(node, "PUT", f"services/busy/{name}", json=lease).ok
        if random.random() < 0.3 or len(self.done) > 200:
            self.site.insist(node, "DELETE", f"services/busy/{name}")
        else:
            self.done[f"{name}.busy.demo.test."] = (address, port)

    def check(self, node: str) -> None:
        response = self.site.resolve(node, "_busy._tcp.demo.test", "SRV")
        hosts = {rrset.name: rrset[0].address for rrset in response.additional}
        found = {str(srv.target): (hosts[srv.target], srv.port) for srv in response.answer[0]}
        assert found == self.done
        addresses = {a.address for a in self.site.resolve(node, "busy.demo.test", "A").answer[0]}
        assert addresses == {address for address, _ in self.done.values()}


class Measurements:
    """Sends every batch of measurements twice, to series in both shards.

    The expected results are computed with `statistics.mean`.
    """

    START = datetime(2026, 3, 31, 22, tzinfo=UTC)
    CITIES = ("Oslo", "São Paulo", "null", "1", '"', "[]")

    def __init__(self, site: Site) -> None:
        self.site = site
        self.done: dict[str, list[dict[str, Any]]] = {}
        shards: set[str] = set()
        while len(shards) < 2:
            name = f"busy-{len(self.done)}"
            made = site.insist("n1", "PUT", f"series/{name}", json={"keep_days": None})
            shards.add(made.json()["shard"])
            self.done[name] = []

    def step(self, node: str) -> None:
        for name, sent in self.done.items():
            path = f"series/{name}/{uuid4().hex}"
            points = [self._point() for _ in range(20)]
            for _ in range(2):
                assert self.site.insist(node, "PUT", path, json=points).ok
            sent.extend(points)

    def _point(self) -> dict[str, Any]:
        time = self.START + timedelta(minutes=random.randrange(0, 240, 10))
        return {
            "time": time.strftime("%Y-%m-%dT%H:%M:%SZ"),
            "value": random.choice([None, 0, random.uniform(-50, 50)]),
            "properties": random.choice([{}, *({"city": city} for city in self.CITIES)]),
        }

    def check(self, node: str) -> None:
        since = "2026-03-31T22:30:00Z"
        until = "2026-04-01T01:30:00Z"
        question = {"by": "city", "every": "hour", "since": since, "until": until}
        for name, sent in self.done.items():
            groups = defaultdict(list)
            for point in (point for point in sent if since <= point["time"] < until):
                hour = point["time"][:13] + ":00:00Z"
                groups[hour, point["properties"].get("city")].append(point["value"])
            rows = self.site.insist(node, "GET", f"series/{name}", params=question).json()
            found = {(row.pop("start"), row.pop("property")): row for row in rows}
            assert found == {group: _figures(values) for group, values in groups.items()}
            whole = self.site.insist(node, "GET", f"series/{name}").json()
            assert whole == [_figures([point["value"] for point in sent])]


def _figures(values: list[float | None]) -> dict[str, Any]:
    numbers = [value for value in values if value is not None]
    mean = pytest.approx(statistics.mean(numbers), abs=1e-9) if numbers else None
    return {"count": len(values), "mean": mean}


class Files:
    """Uploads files of zero, one and several chunks, and checks their contents."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.done: dict[str, bytes] = {}

    def step(self, node: str) -> None:
        content = random.randbytes(random.choice([0, 1000, 300_000]))
        stored = self.site.insist(node, "POST", "files/", files={"file": ("a.bin", content)})
        self.done[stored.json()["id"]] = content

    def check(self, node: str) -> None:
        for file_id, content in self.done.items():
            fetched = self.site.insist(node, "GET", f"files/{file_id}")
            assert (fetched.status_code, fetched.content) == (200, content)
