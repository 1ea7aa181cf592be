"""Every raftnode reports write lock activity for all machines, and exports metrics."""

from __future__ import annotations

import json
import re
from contextlib import closing
from typing import TYPE_CHECKING

import pytest
import requests

from raftdjango.ops.health import lock_advice
from raftdjango.ops.health.activity import Activity, parse_activity
from tests.support.harness import STEADY, WorkerError
from tests.support.harness.prometheus import MONITORING, promtool, samples
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.cluster.sites import NEVER_S, Site

if TYPE_CHECKING:
    from collections.abc import Callable

TOKEN = "the-token-of-the-tests-prometheus"
SETTINGS = STEADY | {"KEEP_LOCK": False, "MONITORING_TOKEN": TOKEN}
RELEASED = """
    term commit_index applied_index last_index log_first_index log_bytes log_disk_bytes is_leader
    has_leader ready disk_low differs turns_waiting turns_held turns_rows
    turns_granted_total turns_timed_out_total member_lag member_match_index
"""


def activity_report(site: Site, name: str) -> dict[str, object]:
    with closing(site.cluster.client(name)) as client:
        return client.activity(timeout_s=TIMEOUT_S)


def seen_everywhere(site: Site, what: str, holds: Callable[[Activity], object]) -> Activity:
    """Wait until the activity on every node satisfies `holds`. Return the last node's activity."""

    def seen() -> Activity | None:
        all_seen = [parse_activity(activity_report(site, name)) for name in site.cluster.names]
        return all_seen[-1] if all(activity and holds(activity) for activity in all_seen) else None

    return wait_until(seen, what)


def scrape(site: Site, name: str) -> str:
    url = f"{site.cluster.urls[name]}/raft/v1/metrics"
    response = requests.get(url, headers={"Authorization": f"Bearer {TOKEN}"}, timeout=TIMEOUT_S)
    assert response.status_code == 200
    return response.text


def metric(site: Site, node: str, name: str, labels: str = "") -> float:
    return samples(scrape(site, node))[f'raftdjango_{name}{{group="default"{labels}}}']


def test_every_node_reports_the_lock_holder_and_the_waiter(site: Site, case: str) -> None:
    first = site.name(0)
    second = site.name(1)
    view = "view POST /count/<str:name>"
    site.prepare("create_account", case)
    commits = "commit_duration_seconds_count"
    waits = "lock_wait_seconds_count"
    before = [metric(site, second, name) for name in (commits, waits)]
    holder = site.worker(0, mode="IMMEDIATE", timeout=NEVER_S)
    holder.call("enter")
    waiter = site.worker(1).begin("post_count", case, 0)
    seen = seen_everywhere(
        site,
        "a long wait",
        lambda activity: activity.holder and activity.waiters and activity.waiters[0][-1] > 0.5,
    )
    assert seen.holder
    assert (seen.holder.node, seen.holder.caller.split()[0]) == (first, "program")
    assert str(holder.process.pid) in seen.holder.process
    assert [row[:2] for row in seen.waiters] == [(second, view)]
    program = seen.holder.caller
    seen_everywhere(
        site,
        "the line at which the holder waits",
        lambda activity: program in activity.callers and activity.callers[program].idle_lines,
    )
    holder.call("leave")
    assert waiter.result() == 200

    seen = seen_everywhere(
        site,
        "the account",
        lambda activity: (
            not activity.holder
            and {view, program} <= activity.callers.keys()
            and activity.callers[view].holds
            and activity.callers[program].longest_s > 0.5
            and activity.callers[view].waited_s > 0.5
            and any((point.wait_longest_us or 0) > 500_000 for point in activity.points)
            and any(point.writes for point in activity.points)
        ),
    )
    assert lock_advice.IDLE_ADVICE in lock_advice.advise(program, seen.callers[program], 60)
    assert case not in json.dumps(activity_report(site, first))
    assert metric(site, second, commits) == before[0] + 1
    assert metric(site, second, waits) > before[1]


def test_a_lost_lock_and_a_conflict_are_counted(site: Site, case: str) -> None:
    site.prepare("create_account", case)
    holder = site.worker(0)
    other = site.worker(1)
    holder.call("enter")
    holder.call("balance", case)
    other.call("take_one_unasked", case, 0)
    for script, *arguments in (("create_item", case), ("leave",)):
        with pytest.raises(WorkerError, match="TransactionConflict"):
            holder.call(script, *arguments)
    seen_everywhere(
        site,
        "the conflict",
        lambda activity: any(
            tally.events["conflict_no_mode"] for tally in activity.callers.values()
        ),
    )
    assert metric(site, site.name(0), "conflicts_total", ',cause="no_mode"') == 1
    assert metric(site, site.name(0), "locks_lost_total", ',cause="idle"') >= 1
    assert metric(site, site.name(1), "conflicts_total", ',cause="no_mode"') == 0


def test_all_released_alerting_and_dashboard_metrics_are_exported(site: Site) -> None:
    leader = site.name(2)
    site.cluster.raftctl(leader, "backup", str(site.directory / "backup.sqlite3"))
    used = (MONITORING / "alerts.yml").read_text() + (MONITORING / "dashboard.json").read_text()
    # Only a node with TLS exports the certificate metric. It is checked in
    # tests/raftdjango/node/link/http/test_tls.py.
    named = set(re.findall(r"raftdjango_(\w+)", used)) - {"certificate_seconds_left"}
    # These metrics need a problem or the alert service. See tests/system/health.
    named -= {"problems", "site_problems", "site_health"}

    def exported() -> set[str]:
        return set(re.findall(r"^raftdjango_(\w+)", scrape(site, leader), re.MULTILINE))

    wait_until(lambda: not named - exported(), "the metrics of the files")
    wait_until(lambda: not set(RELEASED.split()) - exported(), "the released metrics")
    page = scrape(site, leader)
    states = set(re.findall(r'state=~?\\?"([\w|-]+)', used))
    assert {state for pattern in states for state in pattern.split("|")} <= set(
        re.findall(r'state="([\w-]+)"', page)
    )
    assert promtool("check", "metrics", stdin=page) == ""


def test_dead_leader_remains_in_metrics_and_activity(site: Site, case: str) -> None:
    cluster = site.cluster
    leader = site.name(2)
    others = site.cluster.followers()
    site.prepare("create_account", case)
    view = "view GET /count/<str:name>"
    assert site.worker(2).call("get_count", case, 0) == 200
    seen_everywhere(site, "the leader's view", lambda activity: view in activity.callers)
    cluster.settle()
    dead = f',member="{leader}"'
    series = {name: set(samples(scrape(site, name))) for name in others}
    elections = {name: metric(site, name, "elections_total") for name in others}

    cluster.kill(leader)
    try:
        cluster.leader(*others)
        for name in others:
            wait_until(
                lambda name=name: metric(site, name, "member_state", f'{dead},state="down"'), "down"
            )
            assert metric(site, name, "health", ',state="degraded"') == 1
            assert metric(site, name, "tolerated_failures") == 0
            assert metric(site, name, "elections_total") > elections[name]
            gone = {
                sample
                for sample in series[name] - set(samples(scrape(site, name)))
                if dead in sample
            }
            # These three values are unknown while the member is down, so they are omitted.
            assert {
                sample.partition("{")[0].removeprefix("raftdjango_member_") for sample in gone
            } <= {
                "match_index",
                "round_trip_seconds",
                "uptime_seconds",
            }
        # The dead leader's machine gets the activity from the other nodes.
        code = (
            "from raftdjango.ops.health.activity import get_activity; "
            "activity = get_activity('default'); activity and print(*activity.callers, sep='|')"
        )
        wait_until(lambda: view in cluster.manage(leader, "shell", "-c", code).stdout, "figures")
    finally:
        cluster.start(leader)
    seen_everywhere(site, "the restarted node's past", lambda activity: view in activity.callers)
    cluster.settle()
