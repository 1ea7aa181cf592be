"""A container fails its health check only if another container might serve the visitor."""

import re
import shutil
import signal
from contextlib import closing
from subprocess import PIPE

import pytest

from raftdjango.middleware.maintenance_page import MAINTENANCE_PAGE
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.container_repairs.site import Node, Site

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

MAINTENANCE = (200, "maintenance")
RETIRED = (503, "retired")
LINGERS = "The majority needs this node"
MIGRATION = """
import os, pathlib, time
from django.db import migrations

def change(apps, schema_editor):
    schema_editor.execute("CREATE TABLE IF NOT EXISTS shop_order (id INTEGER PRIMARY KEY)")
    print("The migration is running.")
    outcome = pathlib.Path(os.environ["HOME"], "outcome")
    while not outcome.exists():
        time.sleep(0.1)
    if os.environ["OUTCOME"] == "failure":
        raise ValueError("The migration has failed.")

class Migration(migrations.Migration):
    atomic = not os.environ.get("IS_NOT_ATOMIC")
    operations = [migrations.RunPython(change)]
"""
NEW_IMAGE = 'INSTALLED_APPS += ["shop"] if os.environ.get("OUTCOME") else []\n'
SHORT_WATCH = """
from raftdjango.formats.archive import markers
markers.REFRESH_INTERVAL_S = 1
markers.WATCH_S = 3
"""


def create_site(root, node_count, **variables):
    """Return a site in which the variable OUTCOME selects an image with a breaking migration."""
    site = Site(root, node_count, RAFTDJANGO_ALLOW_DOWNTIME="all", **variables)
    migrations = site.project / "shop/migrations"
    migrations.mkdir(parents=True)
    (migrations / "__init__.py").touch()
    (migrations / "0001_change.py").write_text(MIGRATION)
    site.add_settings(NEW_IMAGE)
    return closing(site)


def finish_migration(site):
    (site.root / "outcome").touch()


def shows_maintenance_page(node):
    response = node.get()
    return (response.status_code, response.text) == (503, MAINTENANCE_PAGE)


def begin_rollout(site, outcome):
    """Replace the last container as Kubernetes does, and return when the migration is running."""
    site.start()
    *old, new = site.nodes
    new.close()
    new.start(OUTCOME=outcome)
    new.wait_for_log("The migration is running.")
    for node in old:
        wait_until(lambda node=node: shows_maintenance_page(node), "the retirement")
    return old, new


def test_the_old_containers_pass_until_a_failing_migration_has_ended(tmp_path):
    # Kubernetes 1.37 would replace both of them at once if they failed.
    with create_site(tmp_path, 3) as site:
        old, new = begin_rollout(site, "failure")
        for node in old:
            assert node.health() == node.health("?fallback") == MAINTENANCE
            assert node.health("/writable") == (503, "maintenance")
        finish_migration(site)

        def has_ended():
            assert [node.health()[0] for node in old] == [200, 200]
            assert new.health() is None
            has_resumed = all(node.is_healthy() for node in old)
            return has_resumed and "The previous image still fits" in new.log.read_text()

        wait_until(has_ended, "the old containers to serve", pause_s_min=0.2)
        assert new.health() is None


@pytest.mark.parametrize("is_migrating", [True, False])
def test_two_retired_containers_that_stop_together_keep_the_majority(tmp_path, is_migrating):
    with create_site(tmp_path, 3, RAFTDJANGO_LINGER_S="3600") as site:
        old, new = begin_rollout(site, "success")
        if not is_migrating:
            finish_migration(site)
            for node in old:
                node.wait_for_health(RETIRED, "?fallback")
        for node in old:
            node.process.send_signal(signal.SIGTERM)
        if is_migrating:
            # The migration has the write lock, so neither can tell the other that it is stopping.
            for node in old:
                node.wait_for_log("Stopping.")
            for _ in range(3):
                assert "n1" in new.attempt("raftdjango status")[1]
            assert [node.process.poll() for node in old] == [None, None]
            finish_migration(site)
        new.wait_until_healthy()

        (first,) = wait_until(lambda: [n for n in old if n.process.poll() is not None], "an exit")
        (second,) = set(old) - {first}
        second.wait_for_log(LINGERS)
        new.write("between")
        assert second.process.poll() is None
        first.start(OUTCOME="success")
        assert second.process.wait(TIMEOUT_S) == 0
        assert new.read() == ["between"]


def test_two_containers_on_one_volume(tmp_path):
    with create_site(tmp_path, 1) as site:
        (old,) = site.nodes
        site.start()
        new = Node(site, "n1", container="next")
        site.nodes.append(new)
        new.start(OUTCOME="success")
        new.wait_for_log("The migration is running.")
        old.wait_for_health(MAINTENANCE)
        assert new.health() is None
        finish_migration(site)
        new.wait_until_healthy()
        old.wait_for_health(RETIRED)


@pytest.mark.parametrize("is_atomic", [True, False])
def test_a_failed_update_passes_only_if_the_previous_image_cannot_return(tmp_path, is_atomic):
    with create_site(tmp_path, 1) as site:
        (node,) = site.nodes
        site.start()
        node.write("kept")
        node.close()
        finish_migration(site)
        node.start(OUTCOME="failure", IS_NOT_ATOMIC="" if is_atomic else "1")
        node.wait_for_log("A migration has failed")
        if is_atomic:
            assert "The previous image still fits" in node.run("raftdjango status", status=1)
            assert node.health() is None
            return
        node.wait_for_health(MAINTENANCE)
        command = re.search(r"raftdjango restore --undo .*", node.log.read_text())[0]
        assert "The data has been restored" in node.run(f"{command} --yes", status=1)
        # A restart by the platform would run the migration again.
        assert node.health() == MAINTENANCE
        node.close()
        node.start()
        node.wait_until_healthy()
        assert node.read() == ["kept"]


def test_the_operator_can_restore_in_a_container_with_a_reverted_volume(tmp_path):
    with closing(Site(tmp_path, 1)) as site:
        (node,) = site.nodes
        site.add_settings(SHORT_WATCH)
        site.start()
        node.close()
        shutil.copytree(node.volume, tmp_path / "snapshot", ignore=shutil.ignore_patterns("*.sock"))
        site.start()
        node.write("later")
        for _ in range(4):  # The snapshot's last marker is then older than the watch.
            wait_until(lambda seen=site.markers(): site.markers() - seen, "a refresh")  # noqa: B008
        node.close()
        shutil.rmtree(node.volume)
        (tmp_path / "snapshot").rename(node.volume)

        node.start()
        node.wait_for_log("This volume is probably an older copy.")
        node.wait_for_health(MAINTENANCE)
        assert shows_maintenance_page(node)
        command = re.search(r"in the container: (raftdjango restore .*)", node.log.read_text())[1]
        node.run(f"{command} --yes")
        node.wait_until_healthy()
        assert node.read() == ["later"]


@pytest.mark.parametrize("web", ["", "gunicorn wsgi"])
def test_a_long_pause_passes(tmp_path, web):
    pause = (
        "from raftdjango.hosting.container.pause import Requester; import sys;"
        "pause = Requester(['n1'], 60); pause.stop_workers(); pause.stop_web_servers({});"
        "print('Paused.'); sys.stdin.read(); pause.end(has_succeeded=True)"
    )
    with closing(Site(tmp_path, 1)) as site:
        (node,) = site.nodes
        site.add_settings('RAFTDJANGO["DEPLOY"]["HOLD_S"] = 1\n')
        if web:
            site.add_settings(f'RAFTDJANGO["DEPLOY"]["WEB"] = {web!r}\n')
        site.start()
        with node.spawn("manage", "shell", "-v0", "-c", pause, stdin=PIPE) as command:
            assert any("Paused." in line for line in command.stdout)
            node.wait_for_health(MAINTENANCE)
            assert shows_maintenance_page(node)
        node.wait_until_healthy()
        assert "will be started again" not in node.log.read_text()
