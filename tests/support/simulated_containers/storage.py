"""The bucket and the volumes."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from raftdjango.formats.data_dir.claim_files import SmallFiles
from raftdjango.utils.files.locations import Location, LocationError


class Data(NamedTuple):
    """A node's database and log. Each write is identified by its time in milliseconds."""

    cluster: str = ""
    version: int = 0
    tables: frozenset[str] = frozenset()
    log: tuple[int, ...] = ()
    rows: frozenset[int] = frozenset()
    origin: str = ""
    restore: tuple[float, int] = (0, 0)
    """When the last automatic restore happened, and the time of its last write."""
    restore_count: int = 0

    def changed(self, **fields) -> Data:
        return self._replace(version=self.version + 1, **fields)

    def continues(self, earlier: Data) -> bool:
        return self.log[: len(earlier.log)] == earlier.log


@dataclass
class Timeline:
    data: Data
    first_ms: int
    last_ms: int
    is_resolved: bool = False
    has_base: bool = True
    """Whether `data` can be rebuilt. A restore or a fork needs a new base backup."""
    earlier: Timeline | None = None
    """The last state that could be rebuilt."""

    @property
    def restorable(self) -> Timeline | None:
        return self if self.has_base else self.earlier

    def extend(self, data: Data) -> None:
        if self.has_base and data.restore_count != self.data.restore_count:
            self.earlier = replace(self)
            self.has_base = False
        self.data = data


@dataclass
class Volume:
    data: Data = field(default_factory=Data)
    files: dict[str, str] = field(default_factory=dict)
    findings: list[str] = field(default_factory=list)
    """The timelines whose writes the raftnode reports as missing."""
    modified_at: float = 0.0
    ran_at: float = 0.0
    """When a container on this volume last reached the bucket."""
    renewed_at: float = 0.0
    """When a raftnode last began a successful renewal, while the volume was known to be current."""
    served_without: set[str] = field(default_factory=set)
    """The findings despite which a container on this volume has served."""
    witnessed: frozenset[str] = frozenset()
    """The states of another owner's markers that a container on this empty volume has reported."""

    def copy(self) -> Volume:
        return replace(self, files=dict(self.files), served_without=set(self.served_without))


def create_database(directory, tables):
    """Return a real database with these tables, on which the product can judge its emptiness."""
    path = directory / f"{'-'.join(sorted(tables))}.sqlite3"
    if not path.exists():
        with closing(sqlite3.connect(path)) as database:
            for table in tables:
                database.execute(f"CREATE TABLE {table} (name, value)")
    return path


class FakeFiles(SmallFiles):
    def __init__(self, container):
        self._container = container
        self._files = container.volume.files

    def read(self, name):
        return self._files.get(name)

    def write(self, name, text, *, is_durable=True):
        self._container.step()
        self._files[name] = text
        self._note_change()

    def remove(self, name):
        if name in self._files:
            self._container.step()
            del self._files[name]
            self._note_change()

    def _note_change(self):
        self._container.site.has_changed = True
        self._container.wake()


class FakeLocation(Location):
    """The bucket as one container reaches it. A request takes effect at some point of its delay."""

    def __init__(self, container):
        super().__init__("the bucket")
        self._container = container
        self._world = container.world

    def request(self, effect):
        container = self._container
        container.step()
        self._delay()
        if container.is_cut_off:
            self._world.clock.sleep(self._world.random.choice([1, 5, 30, 100]))
            raise LocationError("The bucket does not answer.")
        result = effect()
        self._delay()
        container.step()
        if container.is_cut_off:
            raise LocationError("The bucket's answer was lost.")
        return result

    def _delay(self):
        if latency_s := self._container.site.latency_s:
            self._world.clock.sleep(latency_s * self._world.random.random())

    def _list(self, directory):
        assert directory == "_markers"
        names = self.request(lambda: list(self._world.marker_names))
        self._note_contact()
        return [], names

    def _note_contact(self):
        self._container.volume.ran_at = self._world.clock.now

    def _save(self, name, file):
        self.request(lambda: self._world.store(name, self._container))
        self._note_contact()
        return name

    def _delete(self, name):
        self.request(lambda: self._world.delete(name))

    def _open(self, name, expected_size):
        raise AssertionError("The names of the markers have all their information.")

    def _exists(self, name):
        raise AssertionError("One listing answers every question.")
