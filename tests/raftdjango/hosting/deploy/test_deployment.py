"""Tests of complete deploys to simulated machines."""

import itertools
import random
from contextlib import nullcontext
from types import SimpleNamespace
from unittest import mock

import pytest

from raftdjango.hosting.deploy import live_data
from raftdjango.hosting.deploy.console import Console
from raftdjango.hosting.deploy.environment import parse_env_file
from raftdjango.hosting.deploy.remote import probes, services
from raftdjango.hosting.deploy.rollout import Rollout
from raftdjango.ops.errors import OperationAborted, UsageError
from tests.raftdjango.cli.script import raftdjango
from tests.raftdjango.hosting.deploy.fleet import (
    CELERY,
    MEDIA,
    RAFTNODE,
    WEB,
    SavedFleet,
    deploy_until,
    starts,
)
from tests.support.sweeps import sweep_seeds, with_strides

pytestmark = pytest.mark.extended


def variables(host):
    return parse_env_file(host.site.env_file.read_text(), "")


@pytest.mark.parametrize("size", [3, 5])
def test_installs_and_updates_without_downtime(new_fleet, size):
    fleet = new_fleet(size)
    fleet.deploy(1)
    fleet.assert_runs(1)
    fleet.require_availability()
    fleet.deploy(2, units=(RAFTNODE, WEB))
    fleet.assert_runs(2, units=(RAFTNODE, WEB))


def test_unchanged_deploy_restarts_nothing(fleet):
    before = starts(fleet)
    fleet.deploy(1)
    assert starts(fleet) == before


def test_dry_run_changes_nothing(fleet):
    kinds = set()
    fleet.on_step = kinds.add
    changes = fleet.deploy(2, dry_run=True)["changes"]
    assert "restart the site behind its proxy" in changes["n1"]
    assert kinds == {"query"}
    assert fleet.migrated == {("default", 1)}


def fail_health_check_after_last_switch(fleet, monkeypatch, duration_s):
    verify = Rollout.verify

    def fail_and_verify(rollout):
        end = fleet.now + duration_s
        fleet.hosts["n2"].web_status = lambda: "unavailable" if fleet.now < end else "ok"
        verify(rollout)

    monkeypatch.setattr(Rollout, "verify", fail_and_verify)


def test_brief_outage_after_the_last_switch_does_not_fail_the_deploy(fleet, monkeypatch):
    fail_health_check_after_last_switch(fleet, monkeypatch, duration_s=3)
    fleet.deploy(2)
    fleet.assert_runs(2)


def test_lasting_outage_after_the_last_switch_fails_the_deploy(fleet, monkeypatch):
    fail_health_check_after_last_switch(fleet, monkeypatch, duration_s=600)
    with pytest.raises(OperationAborted, match=r"n2: .* no longer in service"):
        fleet.deploy(2)


def test_keeps_three_releases(fleet):
    for version in range(2, 6):
        release = fleet.deploy(version)["release"]
    site = fleet.hosts["n1"].site
    assert len(list(site.releases.iterdir())) == 3
    assert site.current_link.resolve(strict=True).name == release


# -- Failures --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "fault", [{"crashes": RAFTNODE}, {"crashes": WEB}, {"crashes": CELERY}, {"page": 500}]
)
def test_broken_release_is_rolled_back_and_stops_the_deploy(fleet, fault):
    fleet.require_availability()
    before = starts(fleet)
    with pytest.raises(OperationAborted, match=r"(?s)^n1: .*back in service.*not started on n2"):
        fleet.deploy(2, **fault)
    fleet.assert_runs(1)
    resumed = [CELERY] if fault == {"crashes": CELERY} else []
    for node in ("n2", "n3"):
        assert starts(fleet)[node] == before[node] + resumed
    fleet.deploy(3)
    fleet.assert_runs(3)


def test_error_of_the_operating_system_is_rolled_back(fleet):
    host = fleet.hosts["n1"]
    host.failing_path = host.unit_directory / WEB
    with pytest.raises(OperationAborted, match=r"(?s)No space left.*back in service"):
        fleet.deploy(2)
    fleet.assert_runs(1)


@pytest.mark.parametrize(("copying_s", "succeeds"), [(400, True), (1000, False)])
def test_a_new_machine_may_copy_for_longer_than_the_timeout(
    fleet, monkeypatch, copying_s, succeeds
):
    monkeypatch.setattr(services, "COPYING_S_MAX", 500)
    fleet.add_host("n4")
    host = fleet.hosts["n4"]
    copied_at = fleet.now + copying_s
    later_problem = host.raftnode_problem
    host.raftnode_problem = lambda: "not ready" if fleet.now < copied_at + 5 else later_problem()
    get = probes._get

    def respond(url, path, headers):
        if path == probes.NODE_READY_PATH and fleet.now < copied_at:
            return probes.Response(503, b'{"copying": true}')
        return get(url, path, headers)

    monkeypatch.setattr(probes, "_get", respond)
    with nullcontext() if succeeds else pytest.raises(OperationAborted, match="was not ready"):
        fleet.deploy(2)


def test_broken_first_release_does_not_serve_after_a_reboot(new_fleet):
    fleet = new_fleet()
    with pytest.raises(OperationAborted, match="serves no visitors"):
        fleet.deploy(1, page=500)
    host = fleet.hosts["n1"]
    host.power_off()
    host.boot()
    assert list(host.running) == [RAFTNODE]
    fleet.deploy(2)
    fleet.assert_runs(2)


def test_rollback_does_not_restart_a_raftnode_that_the_majority_needs(new_fleet):
    fleet = new_fleet()
    fleet.deploy(1)
    fleet.hosts["n3"].power_off()
    del fleet.hosts["n1"].running[RAFTNODE]

    def require_majority_once_restored(kind):
        if fleet.has_majority():
            fleet.require_availability()

    fleet.on_step = require_majority_once_restored
    with pytest.raises(OperationAborted, match="back in service"):
        fleet.deploy(2, page=500, skipped_nodes=["n3"], allow_downtime=True)
    assert fleet.hosts["n1"].versions()[WEB] == 1
    fleet.hosts["n3"].boot()
    fleet.deploy(1)
    fleet.assert_runs(1)


def test_does_not_restart_a_machine_if_another_of_three_fails_after_the_build(new_fleet):
    fleet = new_fleet(3)
    fleet.deploy(1)

    def fail_after_the_build(kind):
        if len(fleet.projects) > 1 and "Plan:" in fleet.dialog.messages[-1]:
            fleet.hosts["n3"].power_off()
        fleet.assert_available()

    fleet.on_step = fail_after_the_build
    with pytest.raises(OperationAborted, match="Writes require 2 of the 3 voters"):
        fleet.deploy(2, skipped_nodes=["n3"])
    assert fleet.migrated == {("default", 1)}


def test_skipped_machine_catches_up_in_the_next_deploy(new_fleet):
    fleet = new_fleet(5)
    fleet.deploy(1)
    fleet.hosts["n1"].power_off()
    fleet.require_availability()
    fleet.deploy(2, skipped_nodes=["n1"])
    fleet.hosts["n1"].boot()
    fleet.deploy(2)
    fleet.assert_runs(2)


# -- Migrations ------------------------------------------------------------------------------------


def test_missing_status_does_not_skip_the_migrations(fleet):
    fleet.hosts["n1"].silent_polls = 1
    fleet.require_availability()
    fleet.deploy(2)
    fleet.assert_runs(2)


@pytest.mark.parametrize("silent_polls", [0, 1])
def test_site_is_not_started_on_an_empty_cluster_if_the_archive_has_data(new_fleet, silent_polls):
    fleet = new_fleet()
    fleet.problems = [{"code": "archive_has_the_site", "text": "Restore the archive."}]

    def lose_status_after_migrating(kind):
        if fleet.migrated:
            fleet.hosts["n1"].silent_polls = silent_polls
            fleet.on_step = lambda kind: None

    def watch(kind):
        # The call that migrates is the first one after the progress message.
        if "n1: Migrating." in fleet.dialog.messages:
            fleet.on_step = lose_status_after_migrating

    fleet.on_step = watch
    with pytest.raises(OperationAborted, match=r"raftdjango restore .*latest"):
        fleet.deploy(1)
    assert not any(WEB in host.starts for host in fleet.hosts.values())


def test_new_cluster_gets_time_to_scan_its_archive(new_fleet, monkeypatch):
    fleet = new_fleet(1)
    problem = {"code": "archive_has_the_site", "text": "Restore the archive."}
    host = fleet.hosts["n1"]
    get_statuses = host.get_statuses

    def scan_slowly(release):
        fleet.problems = [problem] if fleet.now > 60 else []
        archive = {"scanned": bool(fleet.problems)}
        return {"default": get_statuses(release)["default"] | {"archive": archive}}

    monkeypatch.setattr(host, "get_statuses", scan_slowly)
    with pytest.raises(OperationAborted, match=r"raftdjango restore .*latest"):
        fleet.deploy(1)


# -- Adding and removing databases -----------------------------------------------------------------


@pytest.mark.parametrize("delay_s", [0, 40])
def test_new_database_is_ready_before_any_code_uses_it(fleet, delay_s):
    fleet.config.migrate.append("files")
    fleet.new_database_delay_s = delay_s
    fleet.require_availability()
    fleet.deploy(2)
    fleet.assert_runs(2)


def test_new_database_that_never_forms_fails_the_deploy(fleet):
    fleet.config.migrate.append("files")
    fleet.new_database_delay_s = 10_000
    with pytest.raises(OperationAborted, match="files"):
        fleet.deploy(2)
    fleet.new_database_delay_s = 0
    fleet.deploy(2)
    fleet.assert_runs(2)


@pytest.mark.parametrize("is_reverted", [False, True])
@pytest.mark.parametrize("unit", [RAFTNODE, WEB])
@pytest.mark.parametrize("scenario", ["add database", "remove database"])
def test_broken_release_that_changes_the_databases(new_fleet, scenario, unit, is_reverted):
    fleet = new_fleet()
    prepare(fleet, scenario)
    databases = fleet.project["databases"]
    fleet.require_availability()
    with pytest.raises(OperationAborted, match="previous release"):
        fleet.deploy(2, crashes=unit)
    for host in fleet.hosts.values():
        host.power_off()
        host.boot()
        assert host.web_status() == "ok"
    if is_reverted:
        fleet.config.migrate[:] = databases
    version = 1 if is_reverted else 3
    fleet.deploy(version)
    fleet.assert_runs(version)


def test_new_database_with_tables_must_be_listed_for_migration(fleet, settings):
    settings.DATABASE_ROUTERS = [SimpleNamespace(db_for_write=lambda model: "audit")]
    settings.CELERY_BROKER_URL = "raftdjango://tasks"
    fleet.layout = {"groups": {alias: alias for alias in ("default", "audit", "tasks", "cache")}}
    with pytest.raises(OperationAborted, match=r"to \['default', 'audit', 'tasks'\]"):
        fleet.deploy(2)
    fleet.config.migrate.extend(["audit", "tasks"])
    fleet.deploy(2)
    fleet.assert_runs(2)


def test_each_service_keeps_the_variables_of_its_own_release(fleet, monkeypatch):
    monkeypatch.setenv("NEW_VARIABLE", "a value")
    fleet.config.migrate.append("files")
    with pytest.raises(OperationAborted):
        fleet.deploy(2, page=500, copied_variables=["NEW_VARIABLE"])
    for host in fleet.hosts.values():
        host.power_off()
        host.boot()
        assert host.versions() == {RAFTNODE: 2, WEB: 1, CELERY: 1}
        assert "NEW_VARIABLE" in host.environments[RAFTNODE]
        assert "NEW_VARIABLE" not in host.environments[WEB]


def test_skipped_machine_gets_a_new_database_before_the_others_restart(fleet):
    fleet.config.migrate.append("files")
    fleet.require_availability()
    fleet.deploy(2, skipped_nodes=["n3"])
    fleet.deploy(3)
    fleet.assert_runs(3)


def test_database_is_not_removed_while_a_skipped_machine_may_use_it(new_fleet):
    fleet = new_fleet()
    prepare(fleet, "remove database")
    fleet.require_availability()
    with pytest.raises(OperationAborted, match="Keep files in DATABASES"):
        fleet.deploy(2, skipped_nodes=["n3"])
    fleet.deploy(2)
    fleet.assert_runs(2)


def test_databases_are_not_added_and_removed_at_once(new_fleet):
    fleet = new_fleet()
    prepare(fleet, "remove database")
    fleet.config.migrate.append("cache")
    fleet.require_availability()
    with pytest.raises(OperationAborted, match="Keep files in DATABASES"):
        fleet.deploy(2)
    fleet.config.migrate.append("files")
    fleet.deploy(2)
    fleet.config.migrate.remove("files")
    fleet.deploy(3)
    fleet.assert_runs(3)


# -- Live data -------------------------------------------------------------------------------------


def ignore_recorded_layouts(monkeypatch):
    """Make the deploy load the settings, as it does for code that was installed by hand."""
    layout_of = live_data._layout_of
    monkeypatch.setattr(
        live_data, "_layout_of", lambda machine, code: layout_of(machine, code | {"layout": None})
    )


@pytest.mark.parametrize(
    ("layout", "location"),
    [
        ({"databases": {"default": "/new/default"}}, "/data/default"),
        ({"groups": {"default": "new"}}, "/data/default"),
        ({"groups": {}}, "/data/default"),
        ({"groups": {"new": "new"}, "databases": {"new": "/data/default"}}, "/data/default"),
        ({"others": {"RAFTDJANGO['DATA_DIR']": "/new/raft"}}, "/data/raft"),
    ],
)
def test_replicated_data_is_never_left_behind(fleet, monkeypatch, layout, location):
    ignore_recorded_layouts(monkeypatch)
    fleet.layout = layout
    kinds = set()
    fleet.on_step = kinds.add
    with pytest.raises(OperationAborted, match=f"^n1, n2, n3: .*{location}"):
        fleet.deploy(2, left_behind=[location])
    assert "change" not in kinds
    fleet.layout = {}
    fleet.deploy(2)
    fleet.assert_runs(2)


@pytest.mark.parametrize(
    ("kind", "key", "old", "new"),
    [
        ("storages", "default", MEDIA, "/new/media"),
        ("storages", "default", MEDIA, "remote:bucket"),
        ("storages", "default", "/data", "replicated:default/default"),
        ("storages", "default", "remote:bucket", "replicated:default/default"),
        ("storages", "default", "replicated:default/default", MEDIA),
        ("databases", "local", "/data/local", "/new/local"),
        ("others", "RAFTDJANGO['ARCHIVE']", "remote:bucket/archive", "remote:other/archive"),
    ],
)
def test_other_data_is_left_behind_only_on_request(fleet, kind, key, old, new):
    locations = fleet.project["layout"][kind]
    fleet.layout = {kind: locations | {key: old}}
    fleet.deploy(2, left_behind=[MEDIA])
    fleet.hosts["n3"].uploads.add("photo")
    fleet.layout = {kind: locations | {key: new}}
    with pytest.raises(OperationAborted, match=f"--leave-behind {old}\n"):
        fleet.deploy(3)
    fleet.assert_runs(2)
    fleet.deploy(3, left_behind=[old])
    fleet.assert_runs(3)


@pytest.mark.parametrize("old", ["/srv/shop/huey.db", "/data/huey.db"])
def test_queue_of_huey_is_compared_although_the_previous_release_did_not_record_it(fleet, old):
    layout = fleet.project["layout"]
    fleet.layout = {"others": layout["others"] | {"HUEY": "/data/huey.db"}}
    for host in fleet.hosts.values():
        host.read_layout = lambda *args: layout | {"others": layout["others"] | {"HUEY": old}}
    left_behind = []
    if old != "/data/huey.db":
        with pytest.raises(OperationAborted, match="queue would move") as error:
            fleet.deploy(2)
        fleet.assert_runs(1)
        left_behind = str(error.value).split()[-1:]
        with mock.patch("raftdjango.cli.context.read_config", lambda: fleet.config):
            assert raftdjango("stop", "--yes").status == 0
    fleet.deploy(2, left_behind=left_behind)
    fleet.assert_runs(2)


def test_installed_settings_that_cannot_be_loaded_do_not_prevent_a_repair(fleet, monkeypatch):
    def read_layout(code, environment):
        raise OperationAborted("The settings cannot be loaded.")

    ignore_recorded_layouts(monkeypatch)
    fleet.hosts["n1"].read_layout = read_layout
    with pytest.raises(OperationAborted, match="--leave-behind") as error:
        fleet.deploy(2)
    fleet.deploy(2, left_behind=[str(error.value).split()[-1]])
    fleet.assert_runs(2)


def test_uploads_are_imported_including_those_that_arrive_during_the_deploy(fleet):
    fleet.config.migrate.append("files")
    fleet.layout = {"storages": {"default": "replicated:files/default"}}
    fleet.hosts["n3"].uploads.add("old photo")
    names = itertools.count()

    def upload(kind):
        for host in fleet.hosts.values():
            if host.versions().get(WEB) == 1:
                host.uploads.add(next(names))
            if host.versions().get(WEB) == 2:
                assert {"old photo", *host.uploads} <= fleet.imported

    fleet.on_step = upload
    fleet.deploy(2)
    fleet.assert_runs(2)


# -- New machines ----------------------------------------------------------------------------------


@pytest.mark.parametrize("url", [None, "https://n1.elsewhere.invalid:7001"])
def test_replaces_a_machine(fleet, url):
    questions = []
    fleet.dialog.confirm = questions.append
    fleet.add_host("n1", url)
    fleet.require_availability()
    fleet.deploy(1)
    fleet.assert_runs(1)
    assert sum("Replace the former n1" in text for text in questions) == (1 if url else 0)


def test_only_a_site_of_one_machine_is_reminded_of_its_risk(new_fleet):
    fleet = new_fleet(1)
    lines = []
    fleet.dialog.say = lines.append
    fleet.deploy(1)
    assert "cannot alert you" in lines[-2]
    assert "does not yet survive" not in "".join(lines)  # The real status says this.
    fleet.add_host("n2")
    fleet.add_host("n3")
    fleet.configure(nodes=dict(reversed(fleet.config.nodes.items())))
    fleet.deploy(1)
    assert "cannot alert you" not in lines[-1]
    assert fleet.clusters_formed == 1


def test_grows_from_one_machine_to_three(new_fleet):
    fleet = new_fleet(1)
    fleet.deploy(1)
    fleet.add_host("n2")
    fleet.add_host("n3")
    fleet.require_availability()
    fleet.deploy(1)
    fleet.assert_runs(1)


@pytest.mark.parametrize("raftnodes_only", [False, True])
@pytest.mark.parametrize("silent_polls", [0, 1, 1000])
def test_two_empty_machines_are_not_started_beside_one_with_data(
    new_fleet, raftnodes_only, silent_polls
):
    fleet = new_fleet()
    fleet.deploy(1, raftnodes_only=raftnodes_only)
    fleet.add_host("n2")
    fleet.add_host("n3")
    fleet.hosts["n1"].silent_polls = silent_polls
    with pytest.raises(OperationAborted):
        fleet.deploy(1)
    assert fleet.hosts["n2"].starts == fleet.hosts["n3"].starts == []


def test_installing_only_the_raftnodes_is_not_reported_as_a_finished_deploy(new_fleet, monkeypatch):
    output = []
    monkeypatch.setattr(Console, "say", lambda self, text: output.append(text))
    new_fleet().deploy(1, raftnodes_only=True)
    assert output[-1].startswith("Installing the raftnodes took ")


def test_empty_machines_do_not_form_a_cluster_without_a_skipped_machine(fleet):
    fleet.hosts["n1"].power_off()
    fleet.add_host("n2")
    fleet.add_host("n3")
    with pytest.raises(OperationAborted, match="without --skip"):
        fleet.deploy(1, skipped_nodes=["n1"])
    assert fleet.clusters_formed == 1


def test_second_new_machine_waits_until_the_first_has_joined(new_fleet):
    fleet = new_fleet(1)
    fleet.deploy(1)
    fleet.add_host("n2")
    fleet.add_host("n3")
    fleet.hosts["n2"].raftnode_problem = lambda: "n1 is unreachable"
    for _ in range(2):
        with pytest.raises(OperationAborted, match="n1 is unreachable"):
            fleet.deploy(1)
    assert fleet.hosts["n3"].starts == []


def test_machine_cannot_be_renamed(fleet):
    path = fleet.hosts["n1"].site.env_file
    path.write_text(path.read_text().replace("=n1\n", "=n2\n"))
    with pytest.raises(OperationAborted, match="n1: This machine was installed as n2"):
        fleet.deploy(1)


# -- Variables -------------------------------------------------------------------------------------


def test_variables_are_kept_until_they_are_removed(fleet, monkeypatch):
    secret_key = variables(fleet.hosts["n1"])["SECRET_KEY"]
    monkeypatch.setenv("MAIL_PASSWORD", '100% "sécret" $HOME')
    fleet.deploy(1, copied_variables=["MAIL_PASSWORD"])
    monkeypatch.delenv("MAIL_PASSWORD")
    fleet.deploy(2)
    assert variables(fleet.hosts["n3"])["MAIL_PASSWORD"] == '100% "sécret" $HOME'
    fleet.deploy(2, removed_variables=["MAIL_PASSWORD"])
    assert "MAIL_PASSWORD" not in variables(fleet.hosts["n3"])
    assert variables(fleet.hosts["n3"])["SECRET_KEY"] == secret_key
    assert secret_key not in "".join(fleet.dialog.messages)


@pytest.mark.parametrize(
    ("request_options", "message"),
    [
        ({"copied_variables": ["PASSWORD=hunter2"]}, "only the name"),
        ({"copied_variables": ["NO_SUCH_VARIABLE"]}, "not set"),
        ({"skipped_nodes": ["n4"]}, "not in NODES"),
        ({"skipped_nodes": ["n1", "n2", "n3"]}, "all machines"),
    ],
)
def test_invalid_options(new_fleet, request_options, message):
    with pytest.raises(UsageError, match=message) as error:
        new_fleet().deploy(1, **request_options)
    assert "hunter2" not in str(error.value)


# -- Interruptions ---------------------------------------------------------------------------------


SCENARIOS = [
    "update",
    "install",
    "replace",
    "add database",
    "remove database",
    "add proxy",
    "remove proxy",
]


def prepare(fleet, scenario):
    if scenario == "remove database":
        fleet.config.migrate.append("files")
    if scenario in {"install", "replace"}:
        fleet.use_domains("shop.invalid")
    if scenario == "add proxy":
        fleet.configure(web="gunicorn")
    if scenario != "install":
        fleet.deploy(1)
    fleet.configure(web="gunicorn" if scenario == "remove proxy" else "")
    if scenario == "remove database":
        fleet.config.migrate.remove("files")
    if scenario == "add database":
        fleet.config.migrate.append("files")
    if scenario == "replace":
        fleet.add_host("n2", "https://n2.elsewhere.invalid:7001")
    if scenario == "grow":
        fleet.add_host("n4")
        fleet.add_host("n5")


@pytest.mark.parametrize(
    ("scenario", "kind", "stride"),
    [
        ("update", "call", 1),
        ("install", "call", 1),
        *(case for scenario in SCENARIOS[2:] for case in with_strides(scenario, "call", quick=5)),
        *with_strides("update", "change", quick=11),
        *(
            pytest.param(scenario, "change", 1, marks=pytest.mark.slow)
            for scenario in SCENARIOS[1:]
        ),
    ],
)
def test_rerun_completes_a_deploy_that_was_interrupted_at_any_step(
    new_fleet, monkeypatch, scenario, kind, stride
):
    is_available = scenario != "install"
    fleet = new_fleet()
    prepare(fleet, scenario)
    prepared = SavedFleet(fleet)
    for count in itertools.count(0, stride):
        fleet = prepared.restore(monkeypatch)
        was_interrupted = deploy_until(fleet, kind, count, is_available=is_available, version=2)
        if is_available:
            fleet.require_availability()
        fleet.deploy(2)
        fleet.assert_deployed(2)
        if not was_interrupted:
            break
    assert count - stride >= 5


@sweep_seeds(12, quick=2)
def test_series_of_interrupted_and_broken_deploys(new_fleet, seed):
    rng = random.Random(seed)
    fleet = new_fleet()
    prepare(fleet, rng.choice(["update", "replace", "grow", *SCENARIOS[3:]]))
    for version in range(2, 8):
        fault = rng.choice([{}, {}, {"crashes": WEB}, {"crashes": CELERY}, {"page": 500}])
        kind = rng.choice(["call", "change"])
        deploy_until(
            fleet,
            kind,
            rng.randrange(10 if kind == "call" else 45),
            is_available=True,
            version=version,
            **fault,
        )
    fleet.require_availability()
    fleet.deploy(8)
    fleet.assert_deployed(8)


def test_empty_machines_are_not_started_if_the_survivor_reports_no_cluster(fleet):
    fleet.hosts["n1"].cluster = None
    fleet.add_host("n2")
    fleet.add_host("n3")
    with pytest.raises(OperationAborted, match="n1: This machine has run the site before"):
        fleet.deploy(1)
    assert fleet.clusters_formed == 1


def test_raftnode_that_exits_after_it_began_to_listen_is_reported_with_its_log(fleet, monkeypatch):
    fleet.deploy("v1")
    for host in fleet.hosts.values():
        host.running.clear()
        host.caddy.log = "The entries in between are missing."
    monkeypatch.setattr(probes, "connection_error", lambda url: None)
    with pytest.raises(OperationAborted, match=r"(?s)raftnode.service exited.*in between are"):
        fleet.deploy("v2", crashes=RAFTNODE)
