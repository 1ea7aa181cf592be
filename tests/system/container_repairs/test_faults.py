"""A container remains operable if its database is corrupt, or if an app has started a thread."""

import signal
from contextlib import closing

import pytest

from raftdjango.middleware.maintenance_page import MAINTENANCE_PAGE
from tests.support.waiting import TIMEOUT_S
from tests.system.container_repairs.site import Site

pytestmark = pytest.mark.cluster

THREAD = """
        import threading
        threading.Thread(target=threading.Event().wait).start()
"""
QUERY = """
        from django.db import connection
        connection.introspection.table_names()
"""


def corrupt_database(node):
    for path in node.volume.glob("db.sqlite3-*"):
        path.unlink()
    with (node.volume / "db.sqlite3").open("r+b") as file:
        file.seek(100)  # The schema begins here.
        file.write(b"\xff" * 100)


@pytest.mark.slow
def test_a_container_starts_and_heals_with_a_corrupt_database(tmp_path):
    with closing(Site(tmp_path, 3)) as site:
        site.start()
        node = site.nodes[2]
        node.write("kept")
        node.close()
        corrupt_database(node)
        node.start()
        node.wait_until_healthy()
        assert node.read() == ["kept"]


def test_a_thread_does_not_keep_a_terminated_check_alive(tmp_path):
    site = Site(tmp_path, 1)
    with (site.project / "anywhere.py").open("a") as file:
        file.write(THREAD)
    # Without a raftnode, the process waits after its checks.
    with site.nodes[0].spawn("run", "--inquiry", '{"file": "verdict.json"}') as process:
        try:
            assert any("System check identified" in line for line in process.stdout)
            process.send_signal(signal.SIGTERM)
            process.communicate(timeout=TIMEOUT_S)
        finally:
            process.kill()


@pytest.mark.slow
def test_the_operator_can_work_without_a_majority_if_an_app_queries_while_it_loads(tmp_path):
    with closing(Site(tmp_path, 3)) as site:
        with (site.project / "anywhere.py").open("a") as file:
            file.write(QUERY)
        site.start()
        survivor, *lost = site.nodes
        survivor.write("kept")
        for node in lost:
            node.close()
        survivor.wait_for_health((503, "not_ready"))
        survivor.wait_for_health((200, "read_only"), "?fallback")
        assert survivor.get().text == MAINTENANCE_PAGE
        survivor.run(f"raftdjango backup {tmp_path}/backup")

        survivor.close()
        survivor.start()
        survivor.wait_for_log("pauses until the cluster is available")
        assert "majority" in survivor.attempt("raftdjango status")[1]
        survivor.run("raftdjango stop --yes")
        # These are the steps with which a deploy prepares a release.
        survivor.run("raftdjango manage check --deploy")
        variables = {"RAFTDJANGO_DEPLOYING": "1"}
        with survivor.spawn("manage", "diffsettings", variables=variables) as build_command:
            assert "SECRET_KEY" in build_command.communicate(timeout=TIMEOUT_S)[0]
        assert "running again" in survivor.run("raftdjango recover --yes")
        assert survivor.read() == ["kept"]
