"""The checks report tasks of other queues that would not run exactly once."""

from types import SimpleNamespace

import pytest

from raftdjango.hosting.deploy.config import check_jobs_and_processes
from raftdjango.integration.checks import task_queues
from raftdjango.settings.deploy import parse_deploy
from raftdjango.settings.queue_workers import missing_workers

pytestmark = pytest.mark.extended

BACKEND = {"BACKEND": "django_tasks_db.DatabaseBackend", "QUEUES": ["default", "mail"]}
TASKS = {"INSTALLED_APPS": ["django_tasks_db"], "TASKS": {"default": BACKEND}}
Q_CLUSTER = {"INSTALLED_APPS": ["django_q"], "Q_CLUSTER": {"ALT_CLUSTERS": {"long": {}}}}
HUEY = {"INSTALLED_APPS": ["huey.contrib.djhuey"]}


@pytest.mark.parametrize(
    ("values", "command", "names"),
    [
        (TASKS, "true", ["tasks"]),
        (TASKS | {"INSTALLED_APPS": ["django_tasks.backends.database"]}, "true", ["tasks"]),
        (TASKS, "manage.py db_worker", ["tasks"]),
        (TASKS, "manage.py db_worker --queue-name=* --exclude-queues mail", ["tasks"]),
        (TASKS, "sh -c 'exec python manage.py db_worker --queue-name mail,default'", []),
        (TASKS | {"TASKS": {"A.b": BACKEND, "a-b": BACKEND}}, "true", ["tasks-a-b", "tasks-a-b-2"]),
        (TASKS | {"TASKS": {"default": {"BACKEND": "a.ImmediateBackend"}}}, "true", []),
        (Q_CLUSTER, "true", ["qcluster", "qcluster-long"]),
        (Q_CLUSTER, "manage.py qcluster --name long", ["qcluster"]),
        (Q_CLUSTER | {"Q_CLUSTER": {"sync": True}}, "true", []),
        (HUEY, "/srv/run_huey/bot", ["huey"]),
        (HUEY | {"HUEY": {"immediate": True}}, "true", []),
        (HUEY | {"HUEY": SimpleNamespace(immediate=False)}, "true", ["huey"]),
    ],
)
def test_suggested_workers_cover_all_queues(values, command, names):
    deploy = {"PROCESSES": {"own": command}}
    values = values | {"RAFTDJANGO": {"DEPLOY": deploy}}
    workers = missing_workers(values)
    assert [worker.name for worker in workers] == names
    deploy["PROCESSES"] |= {worker.name: worker.command for worker in workers}
    check_jobs_and_processes(parse_deploy(values["RAFTDJANGO"]))
    assert not parse_deploy(values["RAFTDJANGO"]).errors
    assert missing_workers(values) == []


@pytest.mark.parametrize(
    ("backend", "expected"),
    [(BACKEND["BACKEND"], ["W125"]), ("raftdjango.celery.django_tasks.TaskBackend", [])],
)
def test_database_backend_is_reported_despite_its_worker(settings, monkeypatch, backend, expected):
    settings.RAFTDJANGO = {"DEPLOY": {"PROCESSES": {"tasks": "manage.py db_worker"}}}
    values = TASKS | {"TASKS": {"default": {"BACKEND": backend}}, "RAFTDJANGO": settings.RAFTDJANGO}
    monkeypatch.setattr(task_queues, "settings", SimpleNamespace(**values))
    assert [message.id[-4:] for message in task_queues.check_queue_workers()] == expected


@pytest.mark.parametrize(
    ("nodes", "storage", "deploy", "expected"),
    [
        ("a", "Sqlite", {"NAME": "shop"}, ["W114"]),
        ("abc", "Redis", {"EXTERNAL": ["worker"]}, []),
        ("abc", "Redis", {"PROCESSES": {"huey": "manage.py run_huey"}}, []),
        ("abc", "File", {"PROCESSES": {"huey": "manage.py run_huey"}}, ["W115"]),
        ("abc", "Redis", {"PROCESSES": ["invalid"]}, []),
    ],
)
def test_huey(settings, monkeypatch, nodes, storage, deploy, expected):
    huey = SimpleNamespace(
        storage=type(f"{storage}Storage", (), {"__module__": "huey.storage"})(),
    )
    settings.RAFTDJANGO = {"NODES": {node: f"http://{node}:1" for node in nodes}, "DEPLOY": deploy}
    values = SimpleNamespace(RAFTDJANGO=settings.RAFTDJANGO, **HUEY)
    monkeypatch.setattr(task_queues, "settings", values)
    monkeypatch.setattr(task_queues, "has_several_machines", lambda: len(nodes) > 1)
    monkeypatch.setattr(task_queues, "import_string", lambda path: huey)
    messages = task_queues.check_queue_workers()
    assert [message.id[-4:] for message in messages if message.is_serious()] == expected
