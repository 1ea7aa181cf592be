import fcntl
import json

import pytest

from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.ops.health.overview import Overview
from raftdjango.ops.health.services import describe_maintenance, describe_stopped_unit
from raftdjango.ops.health.site_health import add_problems, to_json
from raftdjango.ops.health.site_view import build_site_view
from tests.raftdjango.admin.statuses import member, status
from tests.raftdjango.cli.script import raftdjango
from tests.raftdjango.hosting.over_ssh.machines import NEW, OLD, run

pytestmark = pytest.mark.needs("ssh")

PRINT_ANSWER = 'echo Printed by the settings; cat "$MACHINE/answer"'


def answer(host, *problems, cluster=None):
    site = build_site_view([Overview("default", cluster or status(), "n1")])
    host.write("answer", json.dumps(to_json(add_problems(site, problems))))
    host.on_manage(PRINT_ANSWER)


def read_problems(state="degraded"):
    result = raftdjango("status", "--json")
    site = json.loads(result.stdout)
    assert (result.status, site["state"]) == (1, state)
    assert "top-secret" not in result.stdout
    return [(problem["code"], problem["member"]) for problem in site["problems"]]


def test_a_healthy_site_is_shown_while_a_deploy_has_the_lock(hosts):
    answer(hosts[0])
    with (hosts[0].root / "run/shop.deploy.lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        result = raftdjango("status")
    assert result.status == 0
    assert result.stdout.splitlines() == [
        "Healthy: The cluster can survive the loss of 1 more machine.",
        "",
        "machine  raftnode  web server  release",
        f"n1       in sync   serving     {OLD}",
        f"n2       in sync   serving     {OLD}",
    ]


def test_a_stopped_machine_is_shown_with_the_command_that_starts_it(hosts):
    answer(hosts[0])
    hosts[1].write("var/lib/shop.stopped", "Stopped.")
    hosts[1].write("states/shop-web.service", "inactive")
    result = raftdjango("status")
    assert result.status == 1
    assert f"n2       in sync   stopped     {OLD}" in result.stdout
    assert "after a reboot. To start it, run 'raftdjango start --node n2'." in result.stdout


def test_any_problem_fails_the_command(hosts):
    one_server = status(members=[member("n1")])
    answer(hosts[0], Problem.create(ProblemKind.FAILED_JOB, "Bad: top-secret."), cluster=one_server)
    assert read_problems() == [("failed_job", None)]
    output = raftdjango("status").stdout
    assert output.startswith("Degraded: Bad: [hidden].")
    assert "does not yet survive the loss of that machine" in output
    assert "Healthy" not in output


def test_a_stopped_service_is_listed_once_whether_or_not_it_was_recorded(hosts):
    for host, node in zip(hosts, ["n1", "n2"], strict=True):
        web_server = Problem.create(ProblemKind.WEB_SERVER, machine=node)
        answer(host, web_server, describe_stopped_unit("shop-celery.service", node))
        host.write("states/shop-web.service", "failed")
        host.write("states/shop-celery.service", "inactive")
    hosts[1].install(NEW)
    assert read_problems() == [
        *((code, node) for node in ("n1", "n2") for code in ("web_server", "stopped_unit")),
        ("different_releases", None),
    ]


@pytest.mark.parametrize(
    ("file", "text", "code"),
    [
        ("states/shop-celery.service", "inactive", "stopped_unit"),
        ("var/lib/shop.maintenance", "A migration failed.", "maintenance"),
    ],
)
def test_a_machine_that_is_not_working_fails_the_command_although_no_check_says_why(
    hosts, file, text, code
):
    answer(hosts[0])
    hosts[1].on_manage("exit 1")
    hosts[1].write(file, text)
    assert read_problems() == [(code, "n2")]


def test_a_recorded_problem_hides_no_other_problem_of_its_machine(hosts):
    certificate = Problem.create(ProblemKind.INVALID_CERTIFICATE, "Expired.", machine="n2")
    beat, celery = (
        describe_stopped_unit(f"shop-{name}.service", "n2") for name in ("beat", "celery")
    )
    hosts[1].write("states/shop-celery.service", "inactive")
    answer(hosts[0], certificate)
    answer(hosts[1], certificate)
    assert read_problems() == [(certificate.code, "n2"), ("stopped_unit", "n2")]

    answer(hosts[0], beat)
    answer(hosts[1], beat, celery)
    assert read_problems() == [("stopped_unit", "n2")] * 2

    answer(hosts[1], beat)  # The checks ignore a disabled unit.
    assert "n2: These units are not running: shop-celery.service." in raftdjango("status").stdout


def test_a_lost_machine_and_a_maintenance_page_are_one_problem_each(hosts):
    hosts[1].go_down()
    maintenance = describe_maintenance("A migration failed.", "n1")
    answer(hosts[0], maintenance, cluster=status(member("n2", state="down")))
    hosts[0].write("states/shop-celery.service", "inactive")
    hosts[0].write("var/lib/shop.maintenance", "A migration failed.\n")
    assert read_problems() == [("down", "n2"), ("maintenance", "n1")]


def test_another_machine_answers_if_the_command_fails(hosts):
    hosts[0].on_manage("echo top-secret >&2; exit 1")
    answer(hosts[1])
    assert read_problems() == [("unavailable_machine", "n1")]


def test_the_health_is_unknown_if_no_machine_is_reached(hosts):
    for host in hosts:
        host.go_down()
    result = raftdjango("status")
    assert result.status == 1
    assert result.stdout.startswith("Unknown: No machine")
    assert "n2: The SSH login failed" in result.stdout
    assert len(result.stderr.splitlines()) == 1


def test_the_latest_release_comes_first_although_a_machine_missed_it(hosts):
    hosts[1].install(NEW, release={"description": "commit 1234567"})
    assert run("releases").stdout.splitlines() == [
        f"{NEW}  current on n2  commit 1234567",
        f"{OLD}  current on n1; retained on n2",
    ]
