"""Tests that `/raft/health` tells the load balancer correctly which machines to use."""

import asyncio
import json
import logging
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from unittest import mock

import pytest
from django.test import AsyncClient, Client, RequestFactory

from raftdjango.backends.node_client import kept_connections, outages, peer_probes, pool
from raftdjango.backends.node_client import socket as socket_client
from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.data_dir import boot_marker
from raftdjango.formats.data_dir.corruption_report import report_corruption
from raftdjango.formats.data_dir.divergence_marker import DivergenceMarker, write_marker
from raftdjango.middleware import HealthCheckMiddleware, health
from tests import ROOT
from tests.support.node.nodes import GROUP
from tests.support.node.one_node import OneNode
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.extended

OK = (200, "ok")
READ_ONLY = (200, "read_only")
NOT_READY = (503, "not_ready")
DRAINING = (503, "draining")
READY = {"ready": True, "may_serve_reads": True}
LEADERLESS = {"ready": False, "may_serve_reads": True}
IN_OUTAGE = LEADERLESS | {"read_only": True}
DIVERGED = {"ready": False, "may_serve_reads": False}
WRITABLE = "/raft/health/writable"
FALLBACK = "/raft/health?fallback"

urlpatterns = []


@pytest.fixture(autouse=True)
def project(settings, monkeypatch):
    settings.ROOT_URLCONF = __name__
    settings.MIDDLEWARE = [
        "raftdjango.middleware.HealthCheckMiddleware",
        "django.middleware.security.SecurityMiddleware",
    ]
    # Use long timeouts, so that a slow response on a busy machine still arrives in time.
    monkeypatch.setattr(health, "STATUS_TIMEOUT_S", TIMEOUT_S)
    monkeypatch.setattr(socket_client, "RESPONSE_GRACE_S", TIMEOUT_S)
    monkeypatch.setattr(peer_probes, "WAIT_S", TIMEOUT_S)
    monkeypatch.setattr(health, "CATCH_UP_TIMEOUT_S", TIMEOUT_S)
    monkeypatch.setattr(outages, "_failed_at", {})
    monkeypatch.setattr(peer_probes, "PROBE_TIMEOUT_S", TIMEOUT_S)


@pytest.fixture
def test_mode(monkeypatch):
    monkeypatch.setattr(health, "component_overrides", dict.fromkeys(health.replicated_aliases()))


@pytest.fixture
def nodes(settings, monkeypatch):
    """This machine's raftnode and a peer's. Each is a real single-node cluster."""
    with OneNode() as local, OneNode() as peer:
        settings.RAFTDJANGO = {
            "NODE_ID": "n1",
            "NODES": {"n1": local.settings.url, "n2": peer.settings.url},
            "DATA_DIR": local.settings.data_dir,
        }
        monkeypatch.setattr(health, "component_overrides", {})
        monkeypatch.setattr(health, "replicated_aliases", lambda: [GROUP])
        for module in (health, kept_connections, socket_client):
            monkeypatch.setattr(module, "database_path", lambda alias: local.database)
        yield local, peer
        pool.close_all()


def check(middleware=None, path="/raft/health"):
    middleware = middleware or HealthCheckMiddleware(lambda request: None)
    response = middleware(RequestFactory().get(path))
    body = json.loads(response.content)
    assert list(body) == ["status"]
    return response.status_code, body["status"]


def test_both_checks_share_one_recent_status(monkeypatch):
    monkeypatch.setattr(health, "RESULT_LIFETIME_S", 900)
    middleware = HealthCheckMiddleware(lambda request: None)
    with mock.patch.object(health, "_local_statuses", return_value=[READY]) as local_statuses:
        assert check(middleware) == check(middleware, WRITABLE) == OK
    local_statuses.assert_called_once()


def test_a_draining_raftnode_sends_visitors_to_another_machine(nodes):
    assert check() == OK
    with mock.patch("raftdjango.node.write_lock.drain.Drain.is_active", return_value=True):
        assert check() == NOT_READY


def test_the_raftnode_reports_an_outage_to_the_health_check(nodes):
    _, peer = nodes
    peer.kill()
    with mock.patch("raftdjango.node.raft.state.GroupState.is_read_only", new=True):
        assert (check(), check(path=FALLBACK)) == (NOT_READY, READ_ONLY)


def test_response_has_a_content_length(test_mode):
    response = Client().get("/raft/health")
    assert int(response["Content-Length"]) == len(response.content)


def test_responds_before_redirects_and_host_validation(test_mode, settings):
    settings.SECURE_SSL_REDIRECT = True
    settings.ALLOWED_HOSTS = ["example.com"]
    response = Client().get("/raft/health")
    assert (response.json(), response["Cache-Control"]) == ({"status": "ok"}, "no-store")
    assert Client().head("/raft/health").status_code == 200
    assert asyncio.run(AsyncClient().get("/raft/health")).json() == {"status": "ok"}
    assert Client().post("/raft/health", HTTP_HOST="example.com").status_code == 301
    assert asyncio.run(AsyncClient().get("/other")).status_code == 400


@pytest.mark.parametrize("path", ["/raft/health", WRITABLE, FALLBACK])
@pytest.mark.parametrize("method", ["GET", "HEAD", "OPTIONS"])
def test_every_method_that_load_balancers_use_is_answered(test_mode, method, path):
    assert Client().generic(method, path).status_code == 200


@pytest.mark.parametrize(
    ("statuses", "expected"),
    [([READY, READY], OK), ([READY, LEADERLESS], NOT_READY), (None, NOT_READY)],
)
def test_strict_check_requires_writes_and_probes_no_peer(settings, monkeypatch, statuses, expected):
    settings.RAFTDJANGO = {"NODE_ID": "n1", "NODES": {"n1": "http://127.0.0.1:7001"}}
    monkeypatch.setattr(health, "_local_statuses", lambda aliases: statuses)
    with mock.patch.object(peer_probes.PeerProbes, "any_peer_passes") as probe:
        assert check(path=WRITABLE) == expected
    probe.assert_not_called()


def test_the_only_member_stays_in_service_while_its_raftnode_restarts(nodes, settings):
    local, _ = nodes
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"NODES": {"n1": local.settings.url}}
    with ThreadPoolExecutor(1) as threads:
        for _ in range(10):
            local.kill()
            assert check() == READ_ONLY
            start = threads.submit(local.start)
            while (result := check()) != OK:
                assert result == READ_ONLY
            start.result()
    local.kill()
    report_corruption(local.settings.group_dir(GROUP))
    assert check() == NOT_READY


@pytest.mark.parametrize(
    ("status", "is_peer_ready", "on_member", "as_fallback"),
    [
        (READY, True, OK, OK),
        (LEADERLESS, False, READ_ONLY, READ_ONLY),
        (LEADERLESS, True, NOT_READY, NOT_READY),
        (IN_OUTAGE, False, NOT_READY, READ_ONLY),
        (IN_OUTAGE, True, NOT_READY, NOT_READY),
        (DIVERGED, False, NOT_READY, NOT_READY),
    ],
)
def test_a_member_passes_in_an_election_but_not_in_an_outage(
    settings, monkeypatch, status, is_peer_ready, on_member, as_fallback
):
    nodes = {f"n{n}": f"http://127.0.0.1:{7000 + n}" for n in (1, 2, 3)}
    settings.RAFTDJANGO = {"NODE_ID": "n1", "NODES": nodes}
    monkeypatch.setattr(health, "_local_statuses", lambda aliases: [READY, status])
    monkeypatch.setattr(peer_probes.PeerProbes, "any_peer_passes", lambda *_: is_peer_ready)
    assert (check(), check(path=FALLBACK)) == (on_member, as_fallback)
    monkeypatch.setattr(health, "is_replica", lambda data_dir: True)
    assert check() == as_fallback


def test_a_ready_member_fails_for_as_long_as_it_gets_no_proof(nodes):
    with mock.patch.object(SocketClient, "refresh", side_effect=ClusterUnavailable) as refresh:
        assert check() == OK
        refresh.assert_not_called()
        outages.record_failure(GROUP)
        assert check() == check(path=WRITABLE) == NOT_READY
        assert check(path=FALLBACK) == OK
    assert check() == OK
    assert not outages.is_known(GROUP)


def test_a_retired_container_passes_until_it_drains(test_mode, settings, tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTDJANGO_RELEASE", "old")
    monkeypatch.setenv("RAFTDJANGO_DRAIN_DIR", str(tmp_path))
    monkeypatch.setattr(health.retirement, "is_retired", lambda release: True)
    assert check() == (503, "retired")
    settings.RAFTDJANGO = {"DEPLOY": {"CONTAINER": True}}
    assert check() == check(path=FALLBACK) == (200, "maintenance")
    assert check(path=WRITABLE) == (503, "maintenance")
    (tmp_path / "replaced").touch()
    assert check() == check(path=FALLBACK) == (503, "retired")


def test_draining_is_reported_only_by_a_working_machine(test_mode, settings, tmp_path, monkeypatch):
    directory = tmp_path / "drain"
    monkeypatch.setenv("RAFTDJANGO_DRAIN_DIR", str(directory))
    assert check() == OK
    directory.mkdir()
    assert check() == OK
    (directory / "deploy").touch()
    assert check() == DRAINING
    assert check(path=WRITABLE) == DRAINING
    settings.ROOT_URLCONF = "does.not.exist"
    assert check() == NOT_READY


def test_failed_check_is_not_logged_as_an_error(test_mode, tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("RAFTDJANGO_DRAIN_DIR", str(tmp_path))
    (tmp_path / "deploy").touch()
    assert Client().get("/raft/health").status_code == 503
    assert Client().get(WRITABLE).status_code == 503
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


def test_machine_without_a_raftnode_is_the_last_resort(nodes, monkeypatch):
    local, peer = nodes
    monkeypatch.setattr("urllib3.connection.HTTPConnection.connect", mock.Mock(side_effect=OSError))
    assert check() == OK
    local.kill()
    assert check() == check(path=FALLBACK) == NOT_READY
    peer.kill()
    assert (check(), check(path=FALLBACK)) == (NOT_READY, READ_ONLY)
    local.start()
    assert check() == OK


@pytest.mark.parametrize("fault", ["empty", "corrupt", "diverged"])
def test_unusable_files_are_never_served(nodes, fault):
    local, peer = nodes
    local.kill()
    peer.kill()
    group_dir = local.settings.group_dir(GROUP)
    if fault == "empty":
        local.database.unlink()
    elif fault == "corrupt":
        report_corruption(group_dir)
    else:
        write_marker(group_dir, DivergenceMarker(differs="A table has diverged."))
    assert check(path=FALLBACK) == NOT_READY


def test_unclean_reboot_requires_the_raftnode_to_run(nodes, monkeypatch):
    local, peer = nodes
    peer.kill()
    local.kill()
    monkeypatch.setattr(boot_marker, "boot_id", lambda: b"the next boot")
    assert check(path=FALLBACK) == NOT_READY
    local.start()
    local.kill()
    assert check(path=FALLBACK) == READ_ONLY


def test_raftnode_that_starts_on_demand_need_not_run(nodes, settings):
    local, _ = nodes
    local.kill()
    settings.RAFTDJANGO = {"DATA_DIR": local.settings.data_dir}
    assert check() == OK


def test_every_established_database_counts(nodes, monkeypatch):
    _, peer = nodes

    def check_with(second_status):
        with ExitStack() as patches:
            patches.enter_context(mock.patch.object(health, "replicated_aliases", lambda: "ab"))
            patches.enter_context(mock.patch.object(socket_client, "group_of", str))
            patches.enter_context(
                mock.patch.object(SocketClient, "readiness", side_effect=[READY, second_status])
            )
            return check()

    assert check_with(DIVERGED | {"being_added": True}) == OK
    assert check_with(LEADERLESS) == NOT_READY
    peer.kill()
    assert check_with(LEADERLESS) == READ_ONLY
    assert check_with(DIVERGED) == NOT_READY


def test_silent_peer_is_probed_and_awaited_only_once(settings, monkeypatch):
    monkeypatch.setattr(peer_probes, "WAIT_S", 0.01)
    monkeypatch.setattr(peer_probes, "SILENT_PEER_S", TIMEOUT_S)
    monkeypatch.setattr(health, "_local_statuses", lambda aliases: [LEADERLESS])
    waits = mock.Mock(wraps=as_completed)
    probes = mock.Mock(wraps=peer_probes._Probe)
    monkeypatch.setattr(peer_probes, "as_completed", waits)
    monkeypatch.setattr(peer_probes, "_Probe", probes)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        settings.RAFTDJANGO = {"NODE_ID": "n1", "NODES": {"n1": url, "n2": url}}
        middleware = HealthCheckMiddleware(lambda request: None)
        assert [check(middleware) for _ in range(3)] == [READ_ONLY] * 3
    assert probes.call_count == 1
    assert [len(call.args[0]) for call in waits.call_args_list] == [1, 0, 0]


def test_middleware_does_not_import_the_raftnode_or_the_operations():
    script = (
        "import sys, django; from django.conf import settings;"
        "settings.configure(INSTALLED_APPS=['raftdjango']); django.setup();"
        "import raftdjango.middleware.health;"
        "print([m for m in sys.modules if m.startswith(('raftdjango.node', 'raftdjango.ops'))])"
    )
    assert subprocess.check_output([sys.executable, "-c", script], cwd=ROOT, text=True) == "[]\n"


def test_an_outdated_machine_steps_back_only_for_a_peer(test_mode, monkeypatch):
    monkeypatch.setenv("RAFTDJANGO_RELEASE", "old")
    monkeypatch.setattr(health.retirement, "is_retired", lambda key: key.startswith("skipped:"))
    assert check() == OK
    monkeypatch.setattr(peer_probes.PeerProbes, "any_peer_passes", lambda *arguments: True)
    assert check() == check(path=WRITABLE) == (503, "outdated")
    monkeypatch.setattr(health, "_is_draining", lambda: True)
    assert check() == DRAINING


@pytest.mark.parametrize("is_skipped", [False, True])
def test_the_proxy_is_told_only_after_catching_up(test_mode, monkeypatch, tmp_path, is_skipped):
    client = mock.Mock()
    monkeypatch.setenv("RAFTDJANGO_RELEASE", "old")
    monkeypatch.setenv("RAFTDJANGO_UP_TO_DATE_FILE", str(tmp_path / "marker"))
    monkeypatch.setattr(health, "SocketClient", mock.Mock(return_value=client))
    monkeypatch.setattr(
        health.retirement, "is_outdated", lambda release: is_skipped and client.refresh.called
    )
    monkeypatch.setattr(peer_probes.PeerProbes, "any_peer_passes", lambda *arguments: True)
    assert check() == ((503, "outdated") if is_skipped else OK)
    assert (tmp_path / "marker").exists() != is_skipped
