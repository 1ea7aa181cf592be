"""One container. `Keeper`, `Gate`, `Claim` and all that they call are the product's own code."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.archive import markers
from raftdjango.formats.archive.missing_writes import Finding
from raftdjango.formats.data_dir.claim_files import ClaimFiles
from raftdjango.formats.system_tables.site_tables import CONTAINER_TABLE
from raftdjango.hosting.container import bucket
from raftdjango.hosting.container.decision import CHECKING, Decision
from raftdjango.hosting.container.gate import Gate
from raftdjango.hosting.container.keeper import POLL_INTERVAL_S, Keeper
from raftdjango.hosting.container.machine import Machine, describe_preview
from raftdjango.node.archiving.claim import Claim
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files.locations import LocationError
from tests.support.simulated_containers import checks
from tests.support.simulated_containers.storage import FakeFiles, FakeLocation, Timeline

SITE_TABLES = frozenset({CONTAINER_TABLE, "notes_note"})


class Container(Machine):
    """Stands in for the product's `Machine`, and for the processes that the container runs."""

    def __init__(self, site, node):
        self.site = site
        self.node = node
        self.world = site.world
        self.clock = site.world.clock
        self.volume = site.volumes[node]
        self.files = ClaimFiles(FakeFiles(self), f"_claimed-{site.domain}")
        self.domain = site.domain
        self.variables = dict(site.variables)
        self.preview = describe_preview(self.variables) or ""
        self.is_first_node = node == 0
        self.has_archive = True
        self.location = FakeLocation(self)
        self.started_at = self.clock.now
        self.gate = Gate(self)
        self.decision = Decision()
        self.serving_since = None
        self.had_serving_peer = False
        self.has_raftnode = False
        self.looked_at = 0.0
        """When the raftnode's last successful look at the markers began."""
        self.is_restoring = False
        self.took_over = False
        self.follows_restore = False
        self.volume_ran_at = self.volume.ran_at
        self.is_compared = False
        self._published = None
        self._processes = []
        self._keeper = None
        self._raftnode = None
        self._timer = None
        self.spawn(self._boot)

    def __repr__(self):
        return f"{self.site.name}/n{self.node + 1}"

    @property
    def is_cut_off(self):
        return self.node in self.site.cut_off

    def spawn(self, function):
        self._processes.append(self.clock.start(function, self.site))
        return self._processes[-1]

    def kill(self):
        for process in self._processes:
            self.clock.kill(process)
        del self.site.containers[self.node]
        self.site.has_changed = True

    def step(self):
        """Let a fault happen between any two of the product's steps."""
        self.world.between_steps(self)
        self.clock.exit_if_killed()

    def wake(self):
        self.clock.wake(self._keeper, 0.5)
        self.clock.wake(self._raftnode, 2)

    # -- The interface of `Machine` ----------------------------------------------------------------

    def now(self):
        return self.clock.now

    def monotonic(self):
        return self.clock.now - self.started_at

    def sleep(self, seconds):
        # Waking up twice a second would only cost time, because `wake()` announces each change.
        self.clock.sleep(POLL_INTERVAL_S + self.world.random.random(), is_light=True)

    def log(self, text):
        self.world.note(f"{self}: {text}")

    def has_site(self):
        return self.world.has_site(self.volume.data.tables)

    def cluster(self):
        return self.volume.data.cluster

    def last_modified_at(self):
        return self.volume.modified_at

    def read_findings(self):
        return [Finding(name, 1, 1, 1, 0, 0, "") for name in self.volume.findings]

    def status(self):
        status = {"archive": {"scanned": True}, "has_serving_peer": self.has_serving_peer()}
        return status if self.has_raftnode else {}

    def restored_at(self):
        return self.volume.data.restore[0]

    def record_automatic_restore(self, restored_at, last_write_ms):
        self.catch_up()
        self.site.commit(restore=(restored_at, last_write_ms))

    def read_origin(self):
        return self.volume.data.origin

    def record_origin(self, origin):
        if self.site.has_majority:
            self.site.commit(origin=origin)

    def catch_up(self):
        if not (self.site.has_majority and self.cluster()):
            raise ClusterUnavailable("There is no leader.")

    def find_lone_survivors(self):
        return []  # The simulation never loses the majority of a site's volumes but not all.

    def restore(self):
        try:
            self.run_restore(is_automatic=True)
        except (OperationAborted, LocationError, ClusterUnavailable) as error:
            self.log(f"The restore has failed. {error}")
            return False
        return True

    def open_archive(self):
        return self.location

    def last_writes(self):
        timelines = self.world.timelines.values()
        return self.location.request(lambda: {t.data.cluster: t.last_ms for t in timelines})

    def find_occupants(self):
        return self.location.request(partial(self.world.find_occupants, self.cluster()))

    def publish(self, bucket):
        if bucket and bucket.owner and not bucket.has_site:
            self.volume.witnessed |= {bucket.fingerprint}
        if bucket != self._published:
            self._published = bucket
            self.site.has_changed = True

    def read_published(self):
        return self._published

    # -- The supervising process -------------------------------------------------------------------

    def _boot(self):
        if not self.has_site():
            self.volume.renewed_at = 0.0  # An empty volume must claim the bucket again.
        self.gate.prepare_volume()
        self.clock.sleep(self.world.random.uniform(1, 8))
        self.has_raftnode = True
        self.site.has_changed = True
        self._raftnode = self.spawn(self._run_raftnode)

    def supervise(self):
        """Do what the main thread and the coordinator do at each of their ticks."""
        if not self.files.is_claimed and (self._keeper is None or self._keeper.dead):
            self._keeper = self.spawn(Keeper(self).run)
        if self.serving_since:
            self.volume.served_without = set(self.volume.findings)
        self.decision = self.gate.decide(is_serving=bool(self.serving_since))
        if self.decision.reason == CHECKING:
            checks.check_has_to_wait(self)
        if self.decision.reason == CHECKING and (self._timer is None or self._timer.dead):
            self._timer = self.spawn(self._tick)
        if self.decision.may_serve and not self.volume.data.tables >= SITE_TABLES:
            with suppress(ClusterUnavailable):
                self._migrate()
        if not (self.decision.may_serve and self.has_site()) or self.site.is_paused:
            self.serving_since = None
        elif self.serving_since is None:
            self.serving_since = self.clock.now
            self.had_serving_peer = self.has_serving_peer()
            bucket.record_environment(self)
            self.log("Serving.")
            checks.check_start(self)
            self.site.has_changed = True

    def _tick(self):
        """Only this state can end without an event, so the coordinator's other ticks are omitted."""
        self.clock.sleep(5)
        self.site.has_changed = True

    def has_serving_peer(self):
        return any(peer.serving_since for peer in self.site.running if peer is not self)

    def _migrate(self):
        self.catch_up()
        if not self.site.is_paused:
            self.site.commit(tables=SITE_TABLES)

    # -- The raftnode ------------------------------------------------------------------------------

    def _run_raftnode(self):
        """Run the jobs of the archiver's segment thread, in the same order."""
        claim = Claim(self.files, self.domain, self.now)
        claim.uncompared_groups.add("default")
        due_at = 0.0
        archived = None
        while True:
            pause_s = markers.REFRESH_INTERVAL_S
            data = self.volume.data
            if data.cluster and self.files.is_claimed:
                if self.clock.now >= due_at:
                    due_at = self._renew(claim)
                state = self._state_to_archive()
                if claim.may_write() and (state != archived or self.volume.findings):
                    with suppress(LocationError):
                        self._archive(claim)
                        archived = state
                is_done = archived == self._state_to_archive()
                pause_s = max(due_at - self.clock.now, 5) if is_done else 5
            self.clock.sleep(pause_s, is_light=True)

    def _state_to_archive(self):
        return self.volume.data, self.site.has_majority, self.site.uploads_bases

    def _renew(self, claim):
        """Return when the next renewal is due."""
        started_at = self.clock.now
        try:
            with suppress(markers.FileLeftBehind):
                claim.renew(self.location, self.cluster(), self.last_writes)
        except LocationError:
            return 0.0
        self.looked_at = started_at
        self.site.has_changed = True
        if not claim.may_write():
            return 0.0
        if self.is_compared:
            self.volume.renewed_at = started_at
        return started_at + markers.REFRESH_INTERVAL_S

    def _archive(self, claim):
        data = self.volume.data
        findings = self.location.request(partial(self._write_timeline, data, self.world.now_ms()))
        if findings is not None:
            self.volume.findings = findings
            self.is_compared = True
            claim.uncompared_groups.clear()
            claim.record()
            self.site.has_changed = True

    def _write_timeline(self, data, now_ms):
        """Return the timelines whose writes are missing, or None if this node may be lagging."""
        timelines = self.world.timelines
        own = {name: t for name, t in timelines.items() if t.data.cluster == data.cluster}
        newest = next(reversed(own.values()), None)
        current = self.site.data if self.site.has_majority else data
        if newest and current.continues(newest.data):
            if data.continues(newest.data) and data.version >= newest.data.version:
                newest.extend(data)
            newest.last_ms = max(newest.last_ms, now_ms)  # An election has added an entry.
        elif newest and not self.site.has_majority:
            return None
        else:
            # The log of a cluster that has started empty needs no base backup.
            newest = Timeline(current, now_ms, now_ms, has_base=not (own or current.restore_count))
            timelines[f"{data.cluster}-{len(own) + 1}"] = newest
        newest.has_base |= self.site.uploads_bases
        return [n for n, t in own.items() if not (t.is_resolved or current.continues(t.data))]

    # -- `raftdjango restore` ----------------------------------------------------------------------

    def run_restore(self, *, is_automatic, timeline=""):
        """Go through the steps of a restore, with a download and a commit that only pretend."""
        self.catch_up()
        was_empty = not self.has_site()
        if is_automatic and not was_empty:
            raise OperationAborted("The site already has data.")
        if is_automatic:
            checks.check_is_no_witness(self)
        fingerprint = ""
        if not self.files.is_claimed:
            fingerprint = (self._published if is_automatic else bucket.read(self)).fingerprint
        choose = partial(self.world.choose_timeline, self.cluster(), is_automatic=is_automatic)
        source = self.world.timelines[timeline] if timeline else self.location.request(choose)
        if not source.has_base:
            raise OperationAborted("The timeline has no base backup.")
        data, last_ms = source.data, source.last_ms
        self.world.on_download(self)
        self.clock.sleep(self.world.random.choice([2, 10, 45, 200]))
        self.catch_up()
        if self.site.is_paused:
            raise OperationAborted("Another restore is running.")
        self.is_restoring = True
        try:
            self.site.commit(tables=self.volume.data.tables | {CONTAINER_TABLE})
            self.clock.sleep(1)
            self.step()
            if was_empty and self.has_site():
                raise OperationAborted("The site has data by now.")
            takeover = fingerprint and bucket.take_over_for_restore(
                self,
                fingerprint,
                source=data.cluster[:8],
                last_write_ms=last_ms,
                is_automatic=is_automatic,
            )
            self.clock.sleep(1)
            self.catch_up()
            self.world.on_restore(self, data, last_ms, is_automatic=is_automatic)
            log = (*self.volume.data.log, self.world.now_ms())
            self.site.commit(
                tables=data.tables,
                rows=data.rows,
                log=log,
                restore=data.restore,
                origin=data.origin,
                restore_count=self.volume.data.restore_count + 1,
            )
            for container in self.site.running:
                container.follows_restore = True
                container.gate.note_restore()
            self.step()
            if takeover:
                bucket.record_restore(self, takeover)
        finally:
            self.is_restoring = False
            self.site.has_changed = True
        source.is_resolved = True
