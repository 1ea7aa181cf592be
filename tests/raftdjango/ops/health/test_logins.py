"""What a login shows about a machine appears in the site's health, and each cause appears once."""

import pytest

from raftdjango.hosting.deploy.config import Config
from raftdjango.node.problems import ProblemKind
from raftdjango.ops.health.checks import check_logins
from raftdjango.ops.health.logins import Login
from raftdjango.ops.health.overview import Overview
from raftdjango.ops.health.site_view import build_site_view
from tests.raftdjango.admin.statuses import status

CONFIG = Config(name="shop", nodes={"n1": "http://n1.invalid:1", "n2": "http://n2.invalid:1"})
WORKING = {
    "release": "new",
    "stopped_units": [],
    "is_raftnode_ready": True,
    "maintenance": None,
    "has_missed_deploy": False,
    "is_in_service": True,
}


def stopped(*names, **report):
    return {"stopped_units": [f"shop-{name}" for name in names], **report}


def find_problems(report, known_kinds=()):
    logins = [
        Login(CONFIG.site("n1"), WORKING, set()),
        Login(CONFIG.site("n2"), WORKING | report, set(known_kinds)),
    ]
    return check_logins(build_site_view([Overview("default", status(), "n1")]), logins).problems


@pytest.mark.parametrize(
    ("report", "codes"),
    [
        ({}, []),
        ({"release": "old"}, ["different_releases"]),
        ({"is_in_service": False}, ["web_server"]),
        ({"is_in_service": False, "is_raftnode_ready": False}, []),
        (stopped("web.service", "web.socket", is_in_service=False), ["web_server"]),
        (stopped("web.socket", "celery.service"), ["stopped_unit", "stopped_unit"]),
        (stopped("proxy.service", is_in_service=False), ["stopped_unit"]),
        (stopped("web.service", maintenance="Failed.", release="old"), ["maintenance"]),
        (stopped("celery.service", maintenance="", has_missed_deploy=True), ["cutover"]),
        (stopped("web.service", has_missed_deploy=True, release="old"), ["outdated_release"]),
    ],
)
def test_each_cause_is_reported_once(report, codes):
    assert [problem.code for problem in find_problems(report)] == codes


@pytest.mark.parametrize(
    ("report", "kind"),
    [
        (stopped("raftnode.service"), ProblemKind.DOWN),
        (stopped("proxy.service"), ProblemKind.UNRESPONSIVE_PROXY),
        (stopped("alerts.service"), ProblemKind.STALE_CHECKS),
        (stopped("celery.service"), ProblemKind.MAINTENANCE),
        ({"is_in_service": False}, ProblemKind.UNFIT_RELEASE),
    ],
)
def test_a_finding_is_omitted_if_a_known_problem_explains_it(report, kind):
    assert find_problems(report)
    assert not find_problems(report, [kind])


def test_a_skipped_machine_has_a_next_step():
    (problem,) = find_problems({"has_missed_deploy": True})
    assert "raftdjango deploy" in problem.next_step
