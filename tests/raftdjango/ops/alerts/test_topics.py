"""Three alert services report each change of a proxy once, even if they disagree."""

from concurrent.futures import Future
from types import SimpleNamespace
from unittest.mock import ANY

import pytest

from raftdjango.node.problems import ProblemKind
from raftdjango.node.status.audit_trail import files
from raftdjango.ops.alerts import monitor, recorder
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health import checks, container, proxies
from raftdjango.utils import wall_clock

pytestmark = pytest.mark.extended

NAMES = ("n1", "n2", "n3")
DAY_S = 24 * 3600
DEGRADED = "The cluster is degraded"
OVERDUE = "A certificate is not being renewed on n2"
UNREACHABLE = "The proxy is not responding on n2"
RECOVERED = "The proxy has recovered on n2"


class Site:
    """Three machines on virtual time, with one shared audit trail."""

    def __init__(self, settings):
        self.settings = settings
        self.deploy = {"NAME": "shop", "DOMAINS": ["shop.test"]}
        self.now = 1_800_000_000.0
        self.events = []
        self.states = {}
        self.views_of_n1 = {}
        self.dead = set()
        self.stopped_services = set()
        self.mail_fails = set()
        self.hanging = set()
        self.probes = []

    def view(self, overviews):
        rows = [{"id": name, "state": "down" if name in self.dead else "up"} for name in NAMES]
        return SimpleNamespace(
            state="degraded" if self.dead else "healthy",
            machines=[SimpleNamespace(row=row) for row in rows],
            problems=[],
            databases=[],
            statuses=[{}],
            running_machines=set(NAMES) - self.dead,
        )

    def start_probe(self, function, sites):
        result = Future()
        findings = function(*sites)
        if function.__self__.check.target not in self.hanging:
            result.set_result(findings)
        return [result]

    def probe(self, target):
        self.probes.append((self.observer, target.node, target.local_port))
        states = self.states | dict.fromkeys(self.dead, ProblemKind.UNRESPONSIVE_PROXY)
        if self.observer == "n1":
            states |= self.views_of_n1
        state = states.get(target.node)
        return [proxies._describe(state, target.node, f"{target.node} is broken.")] if state else []

    def send(self, subject, body):
        if self.observer in self.mail_fails:
            raise OperationAborted("The mail server is down.")
        self.subjects.append(subject)
        self.body = body

    def run(self, seconds=480):
        """Restart the alert services, run them, and return the subjects of their emails."""
        self.subjects = []
        services = {}
        nodes = dict.fromkeys(NAMES, "https://127.0.0.1:7001")
        for name in sorted(set(NAMES) - self.dead - self.stopped_services):
            self.settings.RAFTDJANGO = {"NODE_ID": name, "NODES": nodes, "DEPLOY": self.deploy}
            services[name] = monitor.Monitor(log=print)
        for _ in range(seconds // 10):
            self.now += 10
            for name, service in services.items():
                self.observer = name
                service.poll()
        return self.subjects


@pytest.fixture
def site(settings, monkeypatch):
    site = Site(settings)
    clock = SimpleNamespace(time=lambda: site.now, monotonic=lambda: site.now)
    overview = SimpleNamespace(is_local=True, status={})
    monkeypatch.setattr(wall_clock, "time", clock)
    monkeypatch.setattr(monitor, "time", clock)
    monkeypatch.setattr(monitor, "run_concurrently", lambda calls: [overview])
    monkeypatch.setattr(monitor, "build_site_view", site.view)
    monkeypatch.setattr(proxies, "probe", site.probe)
    monkeypatch.setattr(recorder, "write_record", lambda *arguments: None)
    monkeypatch.setattr(recorder, "release_connections", lambda site: None)
    relevant = [check for check in checks.CHECKS if check.name in {"proxy", "backup"}]
    monkeypatch.setattr(checks, "CHECKS", relevant)
    monkeypatch.setattr(monitor, "send_to_admins", site.send)
    monkeypatch.setattr(monitor, "read_audit_trail", lambda alias: site.events)
    monkeypatch.setattr(monitor, "submit", lambda alias, event: site.events.append(event))
    monkeypatch.setattr(recorder, "start_threads", site.start_probe)
    return site


def test_alert_reminder_expiry_and_recovery(site):
    site.states["n2"] = ProblemKind.OVERDUE_RENEWAL
    assert site.run(170) == []
    assert site.run() == [OVERDUE]
    assert "n2 is broken." in site.body
    assert "restart the raftnode and the application processes on n2" in site.body
    assert site.run() == []
    site.now += DAY_S
    assert site.run() == [OVERDUE]
    site.states["n2"] = ProblemKind.INVALID_CERTIFICATE
    assert site.run() == ["A certificate is missing or invalid on n2"]
    site.states.clear()
    site.now -= DAY_S  # The alert was recorded by a machine whose clock is ahead.
    assert site.run() == [RECOVERED]
    site.now += 3 * DAY_S
    assert site.run() == []


def test_one_working_machine_sends_one_email_about_all_machines(site):
    site.states = dict.fromkeys(NAMES, ProblemKind.OVERDUE_RENEWAL)
    site.mail_fails = {"n1", "n2"}
    assert site.run() == ["A certificate is not being renewed on n1, n2, n3"]


def test_dead_machine_is_reported_once_and_hides_nothing(site):
    site.dead = {"n3"}
    assert site.run() == [DEGRADED]
    site.states["n1"] = ProblemKind.OVERDUE_RENEWAL
    assert len(site.run()) == 1
    site.states["n2"] = ProblemKind.OVERDUE_RENEWAL
    assert site.run() == [OVERDUE]
    site.dead = {"n2"}
    assert site.run() == [DEGRADED]
    assert site.run() == []


def test_probes_are_infrequent_and_are_never_awaited(site):
    site.hanging = {"n3"}
    site.states["n2"] = ProblemKind.UNRESPONSIVE_PROXY
    assert site.run(600) == [UNREACHABLE, *[ANY] * len(NAMES)]
    assert "It has timed out." in site.body
    assert site.probes.count(("n2", "n1", None)) == 10
    assert site.probes.count(("n1", "n3", None)) == 1


def test_disagreement_causes_no_false_recovery(site):
    site.views_of_n1["n2"] = ProblemKind.UNRESPONSIVE_PROXY
    assert site.run(1200) == [UNREACHABLE]
    assert site.run() == []
    site.views_of_n1.clear()
    assert site.run() == [RECOVERED]


def test_another_machine_takes_over_from_a_dead_reporter(site):
    site.views_of_n1["n2"] = ProblemKind.UNRESPONSIVE_PROXY
    assert site.run() == [UNREACHABLE]
    site.dead = {"n1"}
    assert sorted(site.run()) == [DEGRADED, RECOVERED]


def test_another_machine_takes_over_from_a_stopped_alert_service(site):
    site.views_of_n1["n2"] = ProblemKind.UNRESPONSIVE_PROXY
    assert site.run() == [UNREACHABLE]
    site.stopped_services = {"n1"}
    site.now += 2 * DAY_S
    assert site.run() == [RECOVERED]


def test_events_of_other_releases_change_nothing(site):
    site.states["n2"] = ProblemKind.OVERDUE_RENEWAL
    assert site.run() == [OVERDUE]
    assert [event.kind for event in site.events] == ["proxy-alert"]
    assert site.events[0].key.split(".")[1] == "renewal-overdue"  # As in release 0.6.
    site.events.append(files.new_event("alert", "n2", "A recovery, as release 0.5 records it."))
    site.events.append(files.new_event("proxy-alert", "n2", "", key="0.new-state.n1"))
    assert site.run() == []


def test_each_machine_probes_only_itself_behind_a_load_balancer(site):
    site.deploy = {"BALANCER": [], "PORT": 9000}
    site.states["n2"] = ProblemKind.UNRESPONSIVE_PROXY
    assert site.run() == [UNREACHABLE]
    assert set(site.probes) == {(name, name, 9000) for name in NAMES}


def test_a_container_has_no_proxy_to_probe(site):
    site.deploy = {"BALANCER": [], "CONTAINER": True}
    site.states["n2"] = ProblemKind.UNRESPONSIVE_PROXY
    assert site.run() == []
    assert not site.probes


@pytest.mark.parametrize(
    ("deploy", "failing"), [({"NAME": "shop"}, []), ({"DOMAINS": "not a list"}, ["n1", "n2"])]
)
def test_cluster_alerts_work_without_valid_proxy_settings(site, deploy, failing):
    site.deploy = deploy
    site.dead = {"n3"}
    failures = [f"A health check cannot be completed on {name}" for name in failing]
    assert sorted(site.run()) == [*failures, DEGRADED]
    assert not site.probes


CHECKS = checks.CHECKS


class TestContainers:
    @pytest.fixture
    def publish(self, site, monkeypatch):
        """Return a function that gives the containers of all three machines a state."""
        relevant = {"container", "automatic-restore", "backup"}
        monkeypatch.setattr(checks, "CHECKS", [item for item in CHECKS if item.name in relevant])
        monkeypatch.setattr(container, "deploy_settings", lambda: SimpleNamespace(container=True))

        def publish(phase=container.Phase.SERVING, reason="", **fields):
            state = container.State(phase, reason, [], "", **fields)
            monkeypatch.setattr(container.State, "read", lambda: state)

        return publish

    def test_a_lost_site_sends_one_email_as_soon_as_it_is_restored(self, site, publish, settings):
        settings.TIME_ZONE = "UTC"
        publish(container.Phase.REFUSED, "Wait.", reason_code=ProblemKind.STARTING_CONTAINER.code)
        assert site.run(900) == []
        publish(
            restored_itself_at=site.now,
            restored_until_ms=1_800_000_000_000,
            restore_omissions="An import is lost.",
        )
        assert site.run(60) == ["The site was restored automatically"]
        body = " ".join(site.body.split())
        assert "Any writes after 2027-01-15 08:00:00+00:00 are missing. An import is lost." in body
        assert site.run(4000) == []

    @pytest.mark.parametrize(
        ("fields", "subject"),
        [
            ({"is_unconfirmed": True}, "The container of n3 has started without its bucket"),
            (
                {"reason": "It is superseded.", "reason_code": ProblemKind.OUTDATED_VOLUME.code},
                "The volume of n3 is outdated, so it serves no visitors",
            ),
        ],
    )
    def test_a_doubtful_volume_is_reported_at_once(self, site, publish, fields, subject):
        publish(**fields)
        assert subject in site.run(10)
