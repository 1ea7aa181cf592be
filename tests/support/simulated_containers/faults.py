"""The random history of one seed: faults, then a calm, and then an operator who follows advice."""

from __future__ import annotations

import re
from contextlib import suppress
from functools import partial

from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.data_dir import layout
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files.locations import LocationError
from tests.support.simulated_containers import checks
from tests.support.simulated_containers.checks import Violation, require
from tests.support.simulated_containers.storage import Volume
from tests.support.simulated_containers.world import DOMAIN, World

SITES_MAX = 4
CALM_S = 900
"""Enough for a hung request, a failed restore, two watches and the longest download."""
PAUSES_S = [(0, 5), (5, 60), (60, 175), (175, 215), (175, 215), (215, 400)]


def run_seed(seed, directory) -> World:
    """Raise `Violation`, with the history as a note, if a check fails."""
    world = World(
        directory, seed, forbids_deletion=seed % 5 == 4, latency_s=(0, 0, 0.5, 3)[seed // 2 % 4]
    )
    try:
        History(world, nodes=3 if seed % 2 else 1).run()
    except Violation as violation:
        violation.add_note("\n".join([f"The history of seed {seed}:", *world.history]))
        raise
    finally:
        world.clock.close()
    return world


class History:
    def __init__(self, world, nodes):
        self.world = world
        self.random = world.random
        self.nodes = nodes
        self.snapshots = {}
        self.faults = [
            *[self.replace_site] * 3,
            *[self.start_site] * 2,
            self.stop_site,
            self.restart_site,
            self.restart_container,
            self.start_twin,
            self.start_preview,
            self.copy_site,
            self.lose_all_volumes,
            self.lose_before_base,
            self.lose_one_volume,
            self.take_snapshot,
            *[self.revert] * 2,
            self.cut_off,
            self.slow_down,
            self.heal,
            self.follow_advice,
        ]

    def run(self):
        world = self.world
        site = world.add_site(self.nodes)
        self.pass_time(self.random.uniform(20, 100))
        if self.random.random() < 0.25:
            self.turn_into_previous_release(site)
        self.take_snapshot(site)
        self.pass_time(self.random.uniform(10, 100))
        world.between_steps = partial(self.maybe_kill, self.random.choice([0, 0, 0.005, 0.03]))
        world.on_download = self.disturb_restore
        for _ in range(self.random.randint(1, 6)):
            self.add_fault()
            self.pass_time(self.random.uniform(*self.random.choice(PAUSES_S)))
        self.calm_down()

    def pass_time(self, seconds):
        first = self.random.uniform(0, seconds)
        for part in (first, seconds - first):
            self.world.run(part)
            for site in self.world.sites:
                site.write()
        checks.check_last_copies(self.world)

    def later(self, seconds, function):
        def run():
            self.world.clock.sleep(seconds)
            function()

        self.world.clock.start(run, None)

    def add_fault(self):
        fault = self.random.choice(self.faults)
        site = self.random.choice(self.world.sites)
        self.world.note(f"-- {fault.__name__} {site.name}")
        fault(site)

    def maybe_kill(self, probability, container):
        if self.random.random() < probability:
            self.restart_container(container.site, container.node)

    def disturb_restore(self, container):
        """A restore is short and rare, so faults at random times would seldom meet one."""
        choices = [
            partial(self.start_site, self.random.choice(self.world.sites)),
            partial(self.restart_container, container.site, container.node),
            self.add_fault,
            lambda: None,
        ]
        delay_s = self.random.uniform(0, self.random.choice([5, 15, 50]))
        disturb = self.random.choice(choices)
        self.later(delay_s, lambda: self.world.on_download == self.disturb_restore and disturb())

    # -- The faults --------------------------------------------------------------------------------

    def _add_site(self, **options):
        if len(self.world.sites) < SITES_MAX:
            return self.world.add_site(self.random.choice([self.nodes, self.nodes, 1]), **options)
        return None

    def turn_into_previous_release(self, site):
        """Remove what release 0.8 does not store, as if it had run the site until now."""
        site.write()
        site.kill()
        names = self.world.marker_names
        for name in [name for name in names if name.count("-") < 2]:
            del names[name]
        for volume in site.volumes:
            volume.files.pop(layout.MARKED_AT, None)
            volume.renewed_at = 0.0  # An idle volume of 0.8 cannot show that it has just run.
        self.snapshots[site] = [volume.copy() for volume in site.volumes]
        self.world.run(self.random.choice([5, 5, 300]))
        site.start()

    def start_site(self, site):
        if not site.containers and self.random.random() < 0.4:
            self.random.choice([self.cut_off, self.slow_down])(site)
        site.start()

    def stop_site(self, site):
        site.kill()

    def restart_site(self, site):
        site.kill()
        self.later(self.random.uniform(0, 20), site.start)

    def restart_container(self, site, node=None):
        node = self.random.randrange(len(site.volumes)) if node is None else node
        if node in site.containers:
            site.kill(node)
            self.later(self.random.uniform(0, 20), partial(site.start, node))

    def replace_site(self, site):
        """The platform takes the site for lost, and starts it elsewhere with empty volumes."""
        site.kill()
        self._add_site()

    def start_twin(self, site):
        self._add_site()

    def start_preview(self, site):
        self._add_site(**self.random.choice([{"IS_PULL_REQUEST": "true"}, {"domain": "pr.test"}]))

    def copy_site(self, site):
        if site.domain != DOMAIN or site.is_preview or not site.writable:
            return
        volumes = [volume.copy() for volume in site.volumes]
        options = self.random.choice([{"domain": "staging.test"}, {"IS_PULL_REQUEST": "true"}])
        if copy := self._add_site(volumes=volumes, **options):
            copy.is_copy = True

    def lose_all_volumes(self, site):
        site.kill()
        self.world.destroy(site, [Volume() for _ in site.volumes])
        self.snapshots.pop(site, None)
        site.is_copy = False
        site.start()

    def lose_before_base(self, site):
        """The site restores itself and accepts writes, but is lost before it uploads a base."""
        site.uploads_bases = False
        self.random.choice([self.lose_all_volumes, lambda site: None])(site)
        self.pass_time(self.random.uniform(200, 450))
        self.pass_time(10)
        site.uploads_bases = self.random.random() < 0.7
        self.random.choice([self.lose_all_volumes, self.replace_site])(site)

    def lose_one_volume(self, site):
        if len(site.volumes) > 1 and all(volume.data.cluster for volume in site.volumes):
            node = self.random.randrange(len(site.volumes))
            site.kill(node)
            self.world.destroy(site, [*site.volumes[:node], Volume(), *site.volumes[node + 1 :]])
            site.start(node)

    def take_snapshot(self, site):
        if len(site.writable) == len(site.volumes):
            self.snapshots[site] = [volume.copy() for volume in site.volumes]

    def revert(self, site):
        if site in self.snapshots:
            site.kill()
            self.world.destroy(site, [volume.copy() for volume in self.snapshots[site]])
            self.start_site(site)

    def cut_off(self, site):
        sites = self.random.choice([[site], [site], self.world.sites])
        for item in sites:
            item.cut_off = self.random.choice([{0, 1, 2}, {0, 1, 2}, {0}])
            self.world.note(f"The nodes {item.cut_off} of {item.name} lose the bucket.")

    def slow_down(self, site):
        site.latency_s = 15
        self.world.note(f"The bucket is slow for {site.name}.")

    def heal(self, site):
        site.cut_off = set()
        site.uploads_bases = True
        site.latency_s = self.world.latency_s

    # -- The operator ------------------------------------------------------------------------------

    def follow_advice(self, site):
        """Do what the first container that serves no visitors advises. Return whether it does."""
        container = next((c for c in site.running if c.decision.reason), None)
        if container is None or site.domain != DOMAIN or site.is_preview:
            return False
        advice = container.decision.reason
        self.world.note(f"{container} says: {advice}")
        if match := re.search(r"with this variable: (\w+)=(\w+)", advice):
            self._stop_others(site)
            site.kill()
            site.variables[match[1]] = match[2]
            site.start()
            site.variables.clear()
        elif match := re.search(
            r"raftdjango restore (?:--\S+ \S+ )?latest(?: --timeline ([\w-]+))?", advice
        ):
            if not match[1]:
                self._stop_others(site)
            elif not self.world.timelines[match[1]].has_base:
                # The restore would fail, so the operator follows the advice to dismiss the writes.
                self.world.timelines[match[1]].is_resolved = True
                return True
            container.spawn(partial(self._restore, container, match[1] or ""))
        return bool(match)

    def _stop_others(self, site):
        for other in self.world.sites:
            if other is not site:
                other.kill()

    def _restore(self, container, timeline):
        with suppress(OperationAborted, LocationError, ClusterUnavailable):
            container.run_restore(is_automatic=False, timeline=timeline)

    def calm_down(self):
        """Once the faults stop, the site serves by itself, or names a command that works."""
        world = self.world
        world.note("-- The faults stop.")
        world.between_steps = world.on_download = lambda container: None
        for site in world.sites:
            self.heal(site)
        world.run(30)
        candidates = [s for s in world.sites if s.domain == DOMAIN and not s.is_preview]
        wanted = [site for site in candidates if site.containers] or candidates[-1:]
        for site in wanted:
            site.start()
        if not self._becomes_settled(wanted):
            self._call_operator(wanted[0])
            require(self._becomes_settled(wanted), 3, "the advice does not work")
        checks.check_last_copies(world)

    def _call_operator(self, site):
        for _ in range(3):  # A volume can be both superseded and reverted, and more than once.
            self._check_needs_operator(site)
            require(self.follow_advice(site), 3, "the site neither serves nor names a command")
            if self._becomes_settled([site]):
                return

    def _check_needs_operator(self, site):
        container = site.running[0]
        # An empty volume may also be a very early snapshot of the cluster that has the bucket.
        is_witness = any(len(volume.witnessed) > 1 for volume in site.volumes)
        if not container.has_site() and not container.volume.findings and not is_witness:
            with suppress(OperationAborted):
                self.world.choose_timeline("", is_automatic=True)
                raise Violation(3, "a lost site does not restore itself")

    def _becomes_settled(self, sites):
        """Return whether exactly one of the sites serves, and is archived, for over a watch."""
        calm_s = 0
        for _ in range((CALM_S + 240) // 60):
            self.pass_time(60)
            serving = [site for site in sites if site.writable]
            is_settled = len(serving) == 1 and self._is_in_order(serving[0])
            calm_s = calm_s + 60 if is_settled else 0
            if calm_s > checks.WATCH_S:
                return True
        return False

    def _is_in_order(self, site):
        return len(site.writable) == len(site.volumes) and all(
            container.files.is_claimed for container in site.running
        )
