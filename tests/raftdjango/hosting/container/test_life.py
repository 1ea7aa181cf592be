"""Named histories of a site in containers. The simulation's checks apply throughout each one."""

from functools import partial

import pytest

from raftdjango.formats.data_dir import layout
from raftdjango.formats.system_tables.site_tables import CONTAINER_TABLE
from raftdjango.hosting.container.bucket import keep_marker
from raftdjango.hosting.container.decision import CHECKING
from raftdjango.node.problems import ProblemKind
from raftdjango.ops.text.times import format_time
from tests.support.simulated_containers.faults import History
from tests.support.simulated_containers.storage import Volume
from tests.support.simulated_containers.world import World

EVERY_NODE = {0, 1, 2}


@pytest.fixture(params=[1, 3], ids=["one node", "three nodes"])
def nodes(request):
    return request.param


@pytest.fixture(params=[False, True], ids=["deletion allowed", "deletion forbidden"])
def world(request, tmp_path):
    world = World(tmp_path, forbids_deletion=request.param)
    yield world
    world.clock.close()


@pytest.fixture
def site(world, nodes):
    """A site whose one write has been archived."""
    site = world.add_site(nodes)
    world.run(30)
    site.write()
    world.run(100)
    assert is_serving(site)
    return site


def is_serving(site):
    return len(site.writable) == len(site.volumes)


def decision(site):
    return site.running[0].decision


def run_until(world, condition, step_s=0.25):
    for _ in range(int(1000 / step_s)):
        if condition():
            return
        world.run(step_s)
    pytest.fail("\n".join(world.history))


def replace(site):
    """Kill a site, and return the one that has restored itself in its place."""
    site.kill()
    new = site.world.add_site(len(site.volumes))
    run_until(site.world, lambda: is_serving(new), 5)
    return new


def follow_advice(site):
    assert History(site.world, len(site.volumes)).follow_advice(site)


def has_takeover_by(site):
    cluster = site.volumes[0].data.cluster
    names = site.world.marker_names
    return cluster and any(name.startswith(cluster) for name in names)


class TestLossBeforeBaseBackup:
    def lose(self, site):
        """Let a new site restore itself and write, and lose it before it uploads a base backup."""
        site.kill()
        new = site.world.add_site(len(site.volumes))
        new.uploads_bases = False
        run_until(site.world, lambda: is_serving(new), 5)
        new.write()
        site.world.run(100)
        return new

    @pytest.mark.parametrize("count", [1, 2])
    def test_the_earlier_timeline_is_restored(self, world, site, count):
        rows = site.data.rows
        for _ in range(count):
            site = self.lose(site)
        assert replace(site).data.rows == rows

    @pytest.mark.parametrize("was_imported", [False, True])
    def test_the_returning_volume_is_not_said_to_share_its_writes(self, world, site, was_imported):
        original = world.timelines[f"{site.data.cluster}-1"]
        source = f"_{site.data.cluster[:8]}_{original.last_ms}_1"
        lost = self.lose(site)
        rows = lost.data.rows
        last_write_ms = world.timelines[f"{lost.data.cluster}-1"].last_ms
        if was_imported:
            world.marker_names = {n.replace(source, "__0_0"): None for n in world.marker_names}
        replace(lost)
        lost.uploads_bases = True
        lost.start()
        world.run(100)
        assert format_time(last_write_ms) not in decision(lost).reason
        assert (format_time(original.last_ms) in decision(lost).reason) != was_imported
        follow_advice(lost)
        run_until(world, lambda: is_serving(lost), 5)
        assert lost.data.rows == rows


class TestAutomaticRestore:
    @pytest.mark.parametrize("moment", ["paused", "taken over", "committed"])
    def test_is_completed_after_a_kill(self, world, site, nodes, moment):
        site.kill()
        new = world.add_site(nodes)
        volume = new.volumes[0]
        conditions = {
            "paused": lambda: CONTAINER_TABLE in volume.data.tables,
            "taken over": lambda: has_takeover_by(new),
            "committed": lambda: volume.data.rows,
        }

        def kill(container):
            if conditions[moment]():
                world.between_steps = lambda container: None
                new.kill()

        world.between_steps = kill
        run_until(world, lambda: not new.containers, 5)
        new.start()
        run_until(world, lambda: is_serving(new), 5)
        assert new.data.rows == world.acknowledged
        assert new.data.restore[1] == next(iter(world.timelines.values())).last_ms

    def test_gives_up_if_the_old_site_returns_during_the_download(self, world, site, nodes):
        site.kill()
        new = world.add_site(nodes)

        def start_old_site(container):
            site.start()
            world.clock.sleep(20)

        world.on_download = start_old_site
        world.run(900)
        assert is_serving(site)
        assert not new.writable
        assert not has_takeover_by(new)
        assert decision(new).kind is ProblemKind.WAITING_CONTAINER
        assert "has failed" not in decision(new).reason

    def test_is_withdrawn_if_the_old_site_returns_during_the_takeover(self, world, site, nodes):
        site.kill()
        new = world.add_site(nodes)

        def start_old_site(container):
            if container.is_restoring and container.volume.data.tables:
                steps.append(container)
                if len(steps) == 4:  # The markers have been listed, and are still unchanged.
                    site.start()
                    world.clock.sleep(20)

        steps = []
        world.between_steps = start_old_site
        world.run(900)
        assert any(name.startswith("withdrawn") for name in world.marker_names)
        assert is_serving(site)
        assert not new.writable

    def test_happens_once_if_two_empty_sites_wait(self, world, site, nodes):
        site.kill()
        rivals = [world.add_site(nodes), world.add_site(nodes)]
        world.run(1200)
        assert sorted(map(is_serving, rivals)) == [False, True]

    def test_sends_no_email_before_it_has_happened(self, world, site, nodes):
        site.kill()
        new = world.add_site(nodes)
        world.run(170)
        assert decision(new).kind is ProblemKind.STARTING_CONTAINER

    def test_does_not_happen_while_any_node_reaches_the_bucket(self, world, site, nodes):
        site.cut_off = set(range(nodes - 1))
        twin = world.add_site(nodes)
        world.run(900)
        assert not twin.writable

    def test_both_sites_give_the_time_of_the_last_shared_write(self, world, site, nodes):
        (timeline,) = world.timelines.values()
        shared_until_ms = timeline.last_ms
        site.cut_off = EVERY_NODE
        new = world.add_site(nodes)
        world.run(60)
        site.write()
        run_until(world, lambda: is_serving(new), 5)
        assert new.data.restore[1] == shared_until_ms
        site.cut_off = set()
        run_until(world, lambda: not site.writable, 5)
        assert format_time(shared_until_ms) in decision(site).reason
        assert timeline.last_ms == shared_until_ms


class TestSupersededVolume:
    @pytest.mark.parametrize("latency_s", [0, 15])
    def test_never_serves(self, world, site, latency_s):
        new = replace(site)
        site.latency_s = latency_s
        site.start()
        for _ in range(300):
            world.run(1)
            assert not site.writable
        assert decision(site).kind is ProblemKind.OUTDATED_VOLUME
        assert is_serving(new)

    def test_waits_a_minute_for_a_dead_bucket_and_then_reports(self, world, site):
        replace(site)
        site.cut_off = EVERY_NODE
        site.start()
        world.run(60)
        assert not site.writable
        assert decision(site).reason == CHECKING
        world.run(20)
        assert is_serving(site)
        assert decision(site).is_unconfirmed
        site.cut_off = set()
        run_until(world, lambda: not site.writable, 5)

    def test_can_be_chosen_and_then_supersedes_its_successor(self, world, site):
        new = replace(site)
        site.start()
        world.run(30)
        follow_advice(site)
        world.run(60)
        new.start()
        world.run(300)
        assert is_serving(site)
        assert not new.writable


class TestRevertedVolume:
    @pytest.fixture
    def reverted(self, world, site):
        snapshot = [volume.copy() for volume in site.volumes]
        site.write()
        world.run(200)
        site.kill()
        world.destroy(site, snapshot)
        site.start()
        world.run(300)
        return site

    def test_does_not_serve_until_the_operator_has_chosen(self, world, reverted):
        assert not reverted.writable
        reverted.kill()
        reverted.start()
        world.run(300)
        assert not reverted.writable
        follow_advice(reverted)
        run_until(world, lambda: is_serving(reverted), 5)
        assert len(reverted.data.rows) == 2

    def test_keeps_serving_across_restarts_once_it_has_started(self, world, site):
        snapshot = [volume.copy() for volume in site.volumes]
        site.write()
        world.run(10)
        site.kill()
        world.destroy(site, snapshot)
        for _ in range(2):
            site.start()
            world.run(300)
            assert is_serving(site)
            assert site.volumes[0].findings
            site.kill()


class TestRestart:
    def test_waits_if_the_previous_release_may_have_been_taken_for_lost(self, world, site):
        site.write()  # The last marker can be a minute older than the last write.
        site.kill()
        for volume in site.volumes:
            del volume.files[layout.MARKED_AT]
        world.run(150)
        site.cut_off = EVERY_NODE
        site.start()
        world.run(9)
        assert not site.writable

    @pytest.mark.parametrize("is_from_previous_release", [False, True])
    def test_does_not_wait_for_the_bucket(self, world, site, is_from_previous_release):
        site.write()
        site.kill()
        for volume in site.volumes if is_from_previous_release else ():
            del volume.files[layout.MARKED_AT]
        site.cut_off = EVERY_NODE
        site.start()
        world.run(9)
        assert is_serving(site)

    def test_does_not_wait_while_a_peer_serves(self, world):
        site = world.add_site(3)
        world.run(60)
        site.cut_off = EVERY_NODE
        world.run(600)
        site.kill(2)
        site.start(2)
        world.run(9)
        assert is_serving(site)


class TestStoppedServices:
    def stop_services(self, site):
        """Leave only the process that refreshes the marker in each container."""
        machines = list(site.running)
        site.kill()
        for machine in machines:
            machine.sleep = site.world.clock.sleep
            machine.spawn(partial(keep_marker, machine, machine.cluster()))

    def test_an_empty_site_does_not_take_the_bucket(self, world, site, nodes):
        self.stop_services(site)
        twin = world.add_site(nodes)
        world.run(1200)
        assert not has_takeover_by(twin)
        assert not twin.writable

    def test_a_replaced_site_adds_no_marker(self, world, site):
        site.cut_off = EVERY_NODE
        self.stop_services(site)
        new = replace(site)
        earlier = set(world.marker_names)
        site.cut_off = set()
        world.run(600)
        added = set(world.marker_names) - earlier
        assert {name.partition("-")[0] for name in added} == {new.data.cluster}


class TestCopy:
    def test_a_preview_never_takes_the_bucket(self, world, site, nodes):
        site.kill()
        preview = world.add_site(nodes, IS_PULL_REQUEST="true")
        world.run(900)
        assert not has_takeover_by(preview)
        assert "IS_PULL_REQUEST" in decision(preview).reason

    @pytest.mark.parametrize("restarts", [False, True])
    def test_an_unmarked_preview_that_has_seen_the_site_waits(self, world, site, nodes, restarts):
        preview = world.add_site(nodes)
        world.run(90)
        site.kill()
        if restarts:
            preview.kill()
            preview.start()
        world.run(900)
        assert not has_takeover_by(preview)
        assert decision(preview).awaits_operator
        # It may have been a replacement that was started too early.
        follow_advice(preview)
        run_until(world, lambda: is_serving(preview), 5)
        assert preview.data.rows == world.acknowledged

    def test_a_node_that_joins_a_preview_of_the_volumes_does_not_claim(self, world):
        site = world.add_site(3)
        world.run(60)
        volumes = [Volume(), *(volume.copy() for volume in site.volumes[1:])]
        preview = world.add_site(volumes=volumes, IS_PULL_REQUEST="true")
        preview.is_copy = True
        world.run(300)
        assert is_serving(preview)
        assert "Nothing is being archived" in decision(preview).unclaimed

    def test_another_domain_needs_the_operator(self, world, site):
        site.kill()
        moved = world.add_site(volumes=site.volumes, domain="new.example.com")
        world.run(600)
        assert is_serving(moved)
        assert not moved.running[0].files.is_claimed
        name, value = decision(moved).unclaimed.split()[-1].split("=")
        moved.kill()
        moved.variables[name] = value
        moved.start()
        world.run(60)
        assert all(container.files.is_claimed for container in moved.running)
