"""The admin page and the metrics for the broker's queues."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Any

import pytest
from celery import current_app
from django.contrib.auth.models import Permission, User
from django.db import connections
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from raftdjango.celery import admin
from raftdjango.celery.broker import cancelling
from raftdjango.celery.models import QueuedTask
from raftdjango.ops.api.metrics import render_queues
from raftdjango.ops.health.queues import Queue, count_queues, queues_by_group
from tests.support.harness.prometheus import samples

pytestmark = [pytest.mark.extended, pytest.mark.django_db(databases=["default", "other"])]

State = QueuedTask.State
PAGE = "/admin/raftdjango_celery/queuedtask/"
ROWS = QueuedTask.objects.using("other")
CANCEL_ALL = {"action": "cancel", "_selected_action": "0", "select_across": "1"}


@pytest.fixture(autouse=True)
def broker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CELERY_BROKER_WRITE_URL", "raftdjango://other")
    assert current_app.conf.broker_write_url == "raftdjango://other"


class AllInDefault:
    def db_for_write(self, model: Any, **hints: Any) -> str:
        return "default"


def add(state: int, queue: str = "mail", hours: int = 0, **fields: Any) -> QueuedTask:
    """Add a task that has been due for this many hours."""
    due_at = timezone.now() - timedelta(hours=hours)
    return ROWS.create(state=state, queue=queue, due_at=due_at, **{"task": "shop.send", **fields})


def staff(*permissions: str) -> Client:
    user = User.objects.create_user(f"may {permissions}", is_staff=True)
    names = [f"{action}_queuedtask" for action in permissions]
    user.user_permissions.set(Permission.objects.filter(codename__in=names))
    client = Client()
    client.force_login(user)
    return client


def test_each_queue_has_its_depth_and_its_oldest_task() -> None:
    for state in (State.READY, State.RUNNING, State.STARTING):
        add(state, hours=1)
    prefetched = add(State.TAKEN, hours=2)
    add(State.ASIDE, hours=9)
    add(State.SCHEDULED, hours=-1)
    overdue = add(State.SCHEDULED, "no worker", hours=3)
    add(State.READY, "results of rpc", expires_ms=1)
    assert count_queues("other") == [
        Queue("mail", depth=2, oldest=prefetched.due_at, scheduled=1, running=2, dead_lettered=1),
        Queue("no worker", depth=1, oldest=overdue.due_at),
    ]
    page = staff("view").get(PAGE).text
    assert "<td>3 h 0 min</td>" in page
    assert "results of rpc" not in page


def test_the_metrics_have_depth_and_age() -> None:
    add(State.READY, 'a "queue"', hours=1)
    add(State.ASIDE, 'a "queue"')
    found = samples(render_queues(queues_by_group(["default", "other"])))
    labels = r'{group="other",queue="a \"queue\""}'
    assert 3600 <= found.pop(f"raftdjango_queue_age_seconds{labels}") < 7200
    assert found == {f"raftdjango_queue_depth{labels}": 1, f"raftdjango_queue_aside{labels}": 1}
    assert queues_by_group(["default"]) == {"default": []}


def test_a_database_without_the_table_has_no_metrics() -> None:
    with connections["other"].cursor() as cursor:
        cursor.execute(f"DROP TABLE {QueuedTask._meta.db_table}")
    assert queues_by_group(["default", "other"]) == {"default": []}


def test_task_fields_are_html_escaped() -> None:
    text = '"><script>&x=1'
    row = add(State.ASIDE, text, task=text, task_id=text, error=text, payload=text)
    add(State.ASIDE, error="of another queue")
    client = staff("view", "delete")
    link = "?queue=%22%3E%3Cscript%3E%26x%3D1"
    assert f'href="{link}"' in client.get(PAGE).text
    pages = [client.get(PAGE + path) for path in (link, f"{row.pk}/change/", f"{row.pk}/delete/")]
    pages.append(client.post(PAGE + link, CANCEL_ALL))
    for page in [response.text for response in pages]:
        assert "&lt;script&gt;" in page
        assert "<script>&" not in page
        assert "of another queue" not in page


def test_send_again_needs_the_permission_to_delete() -> None:
    chosen, _ = (add(State.ASIDE, error=error, deaths=4) for error in ("it died", "unknown"))
    running = add(State.RUNNING)
    form = {"action": "send_again", "_selected_action": [chosen.pk, running.pk]}
    assert staff().get(PAGE).status_code == 403
    assert "it died" in staff("view").post(PAGE, form, follow=True).text
    page = staff("view", "delete").post(PAGE, form, follow=True).text
    assert "1 task was returned to its queue." in page
    assert "it died" not in page
    states = ROWS.order_by("pk").values_list("state", "deaths")
    assert list(states) == [(State.READY, 0), (State.ASIDE, 4), (State.RUNNING, 0)]


def test_send_again_keeps_an_eta_that_is_still_ahead() -> None:
    row = add(State.ASIDE, hours=-24)
    staff("view", "delete").post(PAGE, {"action": "send_again", "_selected_action": [row.pk]})
    assert ROWS.values_list("state", "due_at").get() == (State.SCHEDULED, row.due_at)


def test_waiting_tasks_are_shown_by_queue_and_name() -> None:
    add(State.READY, hours=2, task_id="first-id")
    add(State.SCHEDULED, hours=-1, task="shop.remind", task_id="second-id")
    client = staff("view")
    page = client.get(PAGE)
    summary = page.context["summary"]()
    assert [
        (row.counts.name, row.counts.depth, row.counts.scheduled, row.age) for row in summary
    ] == [
        ("mail", 1, 1, "2 h 0 min"),
        ("shop.remind", 0, 1, ""),
        ("shop.send", 1, 0, "2 h 0 min"),
    ]
    assert "Cancel all" not in page.text
    for query in (summary[1].query, "q=second-id", "q=shop.remind"):
        listed = client.get(f"{PAGE}?{query}").context["cl"].result_list
        assert [row.task_id for row in listed] == ["second-id"]


@pytest.mark.parametrize("name", ["shop.send", "", "a&b=c, d"])
def test_all_tasks_of_one_name_are_cancelled_after_a_confirmation(name: str) -> None:
    for state in (State.SCHEDULED, State.READY, State.TAKEN, State.ASIDE):
        add(state, task=name)
    spared = [add(State.RUNNING, task=name), add(State.READY, "other", task=name)]
    spared += [add(State.READY, task="zoo"), add(State.READY, task=name, expires_ms=1)]
    client = staff("view", "delete")
    url = f"{PAGE}?{client.get(PAGE).context['summary']()[1].query}"
    confirmed = CANCEL_ALL | {"confirmed": "yes"}
    staff("view").post(url, confirmed)
    assert list(client.post(url, CANCEL_ALL).context["counts"]) == [(name, 4)]
    assert ROWS.count() == 8
    assert "4 tasks were cancelled." in client.post(url, confirmed, follow=True).text
    assert list(ROWS.order_by("pk")) == spared


def test_only_the_selected_task_is_cancelled_and_never_a_running_one() -> None:
    chosen = add(State.READY)
    other = add(State.READY)
    running = add(State.RUNNING)
    client = staff("view", "delete")
    form = {"action": "cancel", "_selected_action": [chosen.pk, running.pk], "confirmed": "yes"}
    assert "1 task was cancelled." in client.post(PAGE, form, follow=True).text
    assert "Nothing was cancelled" in client.post(PAGE, form, follow=True).text
    assert client.post(f"{PAGE}{running.pk}/delete/", {"post": "yes"}).status_code == 403
    assert list(ROWS.order_by("pk")) == [other, running]


def test_a_request_stops_cancelling_at_its_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin, "CANCEL_TIMEOUT_S", -1)
    monkeypatch.setattr(cancelling, "BATCH_SIZE", 2)
    for _ in range(3):
        add(State.READY)
    client = staff("view", "delete")
    form = CANCEL_ALL | {"confirmed": "yes"}
    assert "Repeat the action" in client.post(PAGE, form, follow=True).text
    assert "Repeat the action" not in client.post(PAGE, form, follow=True).text
    assert not ROWS.exists()


def test_deleting_uses_the_broker_database_and_ignores_routers(settings: Any) -> None:
    row = add(State.ASIDE)
    QueuedTask.objects.create(pk=row.pk, state=State.ASIDE, due_at=row.due_at)
    settings.DATABASE_ROUTERS = [AllInDefault()]
    staff("view", "delete").post(f"{PAGE}{row.pk}/delete/", {"post": "yes"})
    assert (ROWS.count(), QueuedTask.objects.count()) == (0, 1)


def test_the_menu_has_the_page_only_with_this_broker(monkeypatch: pytest.MonkeyPatch) -> None:
    client = staff("view")
    assert PAGE in client.get("/admin/").text
    monkeypatch.setenv("CELERY_BROKER_WRITE_URL", "memory://")
    assert PAGE not in client.get("/admin/").text


def test_the_page_reads_indexes_and_sorts_no_queue() -> None:
    ROWS.bulk_create(QueuedTask(state=State.ASIDE, due_at=timezone.now()) for _ in range(101))
    client = staff("view")
    with CaptureQueriesContext(connections["other"]) as captured:
        for query in ("", "?queue=", "?queue=&task=", "?state__exact=5"):
            assert "/change/" in client.get(PAGE + query).text
    with connections["other"].cursor() as cursor:
        for sql in [query["sql"] for query in captured]:
            plan = str(cursor.execute(f"EXPLAIN QUERY PLAN {sql}").fetchall())
            assert not re.search(r"SCAN \w+'", plan), sql
            assert "COVERING INDEX" in plan or "COUNT" not in sql, sql
            assert "FOR ORDER BY" not in plan, sql
