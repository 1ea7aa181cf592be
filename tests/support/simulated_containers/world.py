"""The sites that share one bucket. A site's nodes agree at once, in place of running Raft."""

from __future__ import annotations

import random
from typing import NamedTuple
from unittest import mock

from raftdjango.backends.node_client import kept_connections
from raftdjango.hosting.container import records
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files.locations import LocationError
from tests.support.simulated_containers import checks
from tests.support.simulated_containers.clock import START, Clock
from tests.support.simulated_containers.container import Container
from tests.support.simulated_containers.storage import Volume, create_database

DOMAIN = "www.example.com"


class Acquisition(NamedTuple):
    """A cluster has become the one that should accept the bucket's writes."""

    time: float
    marked_at: float
    is_forced: bool
    """Whether the operator has ordered this, so that nobody has watched the markers."""
    source: str = ""
    last_write_ms: int = 0


class Site:
    """The containers that can reach each other, and their volumes."""

    def __init__(self, world, volumes, domain, variables):
        self.world = world
        self.name = f"site{len(world.sites) + 1}"
        self.volumes = volumes
        self.domain = domain
        self.variables = variables
        self.containers = {}
        self.is_preview = "IS_PULL_REQUEST" in variables
        self.is_copy = False
        """Whether the site has begun with copies of another site's volumes."""
        self.has_restored = False
        """Whether the operator has replaced the data."""
        self.cut_off = set()
        self.uploads_bases = True
        self.latency_s = world.latency_s
        self.has_changed = False
        self.has_majority = False
        self.running = []
        """The containers whose raftnodes have started."""

    @property
    def data(self):
        return max((c.volume.data for c in self.running), key=lambda data: data.version)

    @property
    def is_paused(self):
        return any(container.is_restoring for container in self.containers.values())

    @property
    def is_reverted(self):
        """Whether the archive has writes of this cluster that the cluster lacks."""
        data = self.data
        return self.has_majority and any(
            t.data.cluster == data.cluster and not t.is_resolved and not data.continues(t.data)
            for t in self.world.timelines.values()
        )

    @property
    def writable(self):
        """The containers that accept writes."""
        return [c for c in self.running if c.serving_since] if self.has_majority else []

    def start(self, *nodes):
        for node in nodes or range(len(self.volumes)):
            if node not in self.containers:
                self.containers[node] = Container(self, node)
                self.world.note(f"{self.containers[node]} starts.")

    def kill(self, *nodes):
        for node in nodes or range(len(self.volumes)):
            if container := self.containers.get(node):
                self.world.note(f"{container} is killed.")
                container.kill()
        self._replicate()

    def commit(self, **fields):
        data = self.data.changed(**fields)
        for container in self.running:
            container.volume.data = data
            container.volume.modified_at = self.world.clock.now
            container.wake()
        self.has_changed = True

    def write(self):
        if self.writable:
            key = self.world.now_ms()
            self.commit(log=(*self.data.log, key), rows=self.data.rows | {key})
            self.world.acknowledged.add(key)

    def _replicate(self):
        running = [c for _, c in sorted(self.containers.items()) if c.has_raftnode]
        members = sum(bool(container.cluster()) for container in running)
        has_changed = running != self.running
        self.running = running
        self.has_majority = 2 * members > len(self.volumes)
        if not members and len(running) == len(self.volumes):
            self.has_majority = True
            self.commit(cluster=self.world.random.randbytes(16).hex())
        elif has_changed and self.has_majority:
            self.commit()

    def settle(self):
        while self.has_changed:
            self.has_changed = False
            self._replicate()
            for container in self.running:
                container.supervise()
            self.world.observe(self)


class World:
    def __init__(self, directory, seed=0, *, forbids_deletion=False, latency_s=0.0):
        self.random = random.Random(seed)
        self.clock = Clock(self._after_step)
        self.forbids_deletion = forbids_deletion
        self.latency_s = latency_s
        self.sites = []
        self.marker_names = {}
        self.marker_times = {}
        """When each cluster has stored files in the directory of the markers."""
        self.timelines = {}
        self.acknowledged = set()
        """The writes of which neither a fault nor the operator has destroyed the last copy."""
        self.acquisitions = {}
        self.history = []
        self.between_steps = lambda container: None
        self.on_download = lambda container: None
        self._directory = directory
        self._has_site = {}
        self._last_ms = 0

    def note(self, text):
        self.history.append(f"{self.clock.now - START:7.1f}  {text}")

    def now_ms(self):
        self._last_ms = max(self._last_ms + 1, int(1000 * self.clock.now))
        return self._last_ms

    def add_site(self, nodes=1, *, volumes=None, domain=DOMAIN, **variables):
        site = Site(self, volumes or [Volume() for _ in range(nodes)], domain, variables)
        self.sites.append(site)
        site.start()
        return site

    def run(self, seconds):
        self._after_step(None)
        self.clock.run(seconds)

    def _after_step(self, _site):
        for site in self.sites:
            if site.has_changed:
                site.settle()

    def observe(self, site):
        for container in site.running:
            self._note_claim(container)
            checks.check_container(container)
        checks.check_one_site(self)

    def _note_claim(self, container):
        cluster = container.cluster()
        if not (cluster and container.files.is_claimed):
            return
        others = [item.time for key, item in self.acquisitions.items() if key != cluster]
        own = self.acquisitions.get(cluster)
        if own is None or (container.took_over and own.time < max(others, default=0)):
            self._acquire(cluster, is_forced="RAFTDJANGO_RECLAIM" in container.variables)
        container.took_over = False

    def _acquire(self, cluster, **fields):
        marked_at = self.marker_times.get(cluster, [self.clock.now])[-1]
        self.acquisitions[cluster] = Acquisition(self.clock.now, marked_at, **fields)

    def on_restore(self, container, data, last_ms, *, is_automatic):
        self.note(f"{container} restores the data of {data.cluster[:4]}.")
        if not container.files.is_claimed:
            self._acquire(
                container.cluster(),
                is_forced=not is_automatic,
                source=data.cluster,
                last_write_ms=last_ms,
            )
        if not is_automatic:  # The command has shown the operator what it discards.
            self.acknowledged -= container.volume.data.rows - data.rows
            container.site.has_restored = True
        checks.check_restorer(container, is_automatic=is_automatic)

    def stored_writes(self):
        holders = [*self.timelines.values(), *(v for site in self.sites for v in site.volumes)]
        return set().union(*(holder.data.rows for holder in holders))

    def destroy(self, site, volumes):
        """Replace a stopped site's volumes. Writes that existed only there are lost for good."""
        checks.check_last_copies(self)
        site.volumes = volumes
        self.acknowledged &= self.stored_writes()

    def has_site(self, tables):
        if tables not in self._has_site:
            path = create_database(self._directory, tables)
            with mock.patch.object(kept_connections, "database_path", lambda alias: path):
                self._has_site[tables] = records.has_site()
        return self._has_site[tables]

    # -- The bucket --------------------------------------------------------------------------------

    def store(self, path, container):
        name = path.removeprefix("_markers/")
        self.marker_names[name] = None
        self.marker_times.setdefault(container.cluster(), []).append(self.clock.now)
        container.took_over = not container.files.is_claimed

    def delete(self, path):
        if self.forbids_deletion:
            raise LocationError("Access denied.")
        self.marker_names.pop(path.removeprefix("_markers/"), None)

    def find_occupants(self, cluster):
        own = [t.first_ms for t in self.timelines.values() if t.data.cluster == cluster]
        return [
            {
                "setting": "ARCHIVE",
                "location": "the bucket",
                "cluster": timeline.data.cluster[:8],
                "last_write_ms": timeline.last_ms,
                "has_data": bool(timeline.data.tables),
            }
            for timeline in self.timelines.values()
            if timeline.data.cluster != cluster and timeline.last_ms > max(own, default=0)
        ]

    def choose_timeline(self, cluster, *, is_automatic):
        """Choose as `restore latest` does. Where that asks for `--timeline`, the operator answers."""
        states = [timeline.restorable for timeline in self.timelines.values()]
        candidates = [state for state in states if state and state.data.tables]
        if not candidates:
            raise OperationAborted("The archive contains no site with data.")
        latest = max(candidates, key=lambda state: state.last_ms)
        if latest is not candidates[-1] and is_automatic:
            raise OperationAborted("Several clusters wrote to the bucket at the same time.")
        return latest
