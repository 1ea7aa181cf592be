"""Runs steps, and reads the rows. This module is also the site's URLconf."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from datetime import UTC, datetime, timedelta
from queue import SimpleQueue
from unittest import mock

from django.apps import apps
from django.contrib.contenttypes.models import ContentType
from django.contrib.sessions.models import Session
from django.core.files.storage import storages
from django.core.handlers.wsgi import WSGIHandler
from django.core.management import call_command
from django.db import connections, router, transaction
from django.http import HttpResponse
from django.test import RequestFactory
from django.urls import path

from raftdjango.backends.sqlite3.replication import replication_of
from tests.support.backend.large_changes import every_change_is_large
from tests.system.undo_oracle.operations import FAILURES, Operations, execute

STORAGES = {"upload": "default", "logo": "logos"}
START = datetime(2030, 1, 1, tzinfo=UTC)

_inboxes = {}
"""The steps that each running request has yet to perform. None ends the request."""
_outcomes = SimpleQueue()
_threshold = ExitStack()


def create_tables():
    for alias in connections:
        call_command("migrate", database=alias, run_syncdb=True, skip_checks=True, verbosity=0)


def set_threshold(is_large):
    """Choose whether every UPDATE and DELETE counts as large from now on."""
    _threshold.close()
    if is_large:
        _threshold.enter_context(every_change_is_large())
    # The threshold is part of the capture triggers, which a schema change replaces.
    for alias in connections:
        with transaction.atomic(alias), connections[alias].cursor() as cursor:
            cursor.execute("CREATE VIEW threshold AS SELECT 1")
            cursor.execute("DROP VIEW threshold")


def _models():
    return apps.get_app_config("undo_oracle").get_models(include_auto_created=True)


def reset(operations):
    """Replace all rows and uploads with those that `operations` create."""
    with transaction.atomic(), transaction.atomic("files"):
        for model in (*_models(), Session):
            execute(model, "DELETE FROM {table}", [])
        for alias in STORAGES.values():
            for name in storages[alias].listdir("")[1]:
                storages[alias].delete(name)
        assert not perform(0, True, operations)["failed"]
    return read_rows()


def read_rows():
    """Return the rows by table and identity. An upload is a row whose label is its content."""
    tables = {model._meta.model_name: _select(model) for model in _models()}
    for child, parent in [("bug", "task"), ("article", "page")]:
        labels = {row["id"]: row["label"] for row in tables[parent]}
        for row in tables[child]:
            row["label"] = labels[row[f"{parent}_ptr_id"]]
    for row in tables["note"]:
        row["content_type_id"] = ContentType.objects.get_for_id(row["content_type_id"]).model
    tables["session"] = [row | {"label": row["session_key"]} for row in _select(Session)]
    for table, alias in STORAGES.items():
        tables[table] = list(_read_files(storages[alias]))
    rows = [
        [table, str(row.get("label") or row["id"]), row]
        for table in tables
        for row in tables[table]
    ]
    return json.loads(json.dumps(rows, default=str))


def _select(model):
    with connections[router.db_for_write(model)].cursor() as cursor:
        cursor.execute(f"SELECT * FROM {model._meta.db_table}")
        columns = [column[0] for column in cursor.description]
        return [dict(zip(columns, row, strict=True)) for row in cursor.fetchall()]


def _read_files(storage):
    for name in storage.listdir("")[1]:
        with storage.open(name) as file:
            yield {"name": name, "label": file.read().decode()}


def perform(second, is_atomic, operations):
    """Perform a step at a fixed time, so that `auto_now` has the same values in every run."""
    block = transaction.atomic if is_atomic else nullcontext
    outcome = {"failed": [], "touches": []}
    now = START + timedelta(seconds=second)
    with mock.patch("django.utils.timezone.now", lambda: now), block():
        for number, (name, arguments) in enumerate(operations):
            performer = Operations()
            try:
                with block():
                    getattr(performer, name)(**arguments)
            except FAILURES:
                outcome["failed"].append(number)
            else:
                outcome["touches"] += performer.touches
    return outcome


def perform_and_read(*step):
    return perform(*step) | {"rows": read_rows()}


def view(request, number):
    while step := _inboxes[number].get():
        try:
            _outcomes.put(perform(*step) | {"commit": _last_commit()})
        except Exception as error:
            _outcomes.put(error)
    return HttpResponse()


urlpatterns = [path("steps/<int:number>/", view)]


def _last_commit():
    """Return the id of one of this request's commits, or None if it has not made any."""
    for alias in connections:
        if index := replication_of(connections[alias]).last_index:
            return [alias, index]
    return None


def _serve(number):
    environ = RequestFactory().post(f"/steps/{number}/").environ
    response = WSGIHandler()(environ, lambda status, headers: None)
    response.close()
    assert response.status_code == 200


def play(steps):
    """Run each request in its own thread, and let the requests take turns as `steps` says."""
    last_steps = {step[0]: step for step in steps}
    threads = {number: ThreadPoolExecutor(1) for number in last_steps}
    responses = {}
    outcomes = []
    for step in steps:
        number, *arguments = step
        if number not in responses:
            _inboxes[number] = SimpleQueue()
            responses[number] = threads[number].submit(_serve, number)
        _inboxes[number].put(arguments)
        outcome = _outcomes.get()
        if isinstance(outcome, Exception):
            raise outcome
        outcomes.append(outcome | {"rows": read_rows()})
        if step is last_steps[number]:
            _inboxes[number].put(None)
            responses[number].result()
            threads[number].shutdown()
    return outcomes


def undo(commits):
    # The process on stock SQLite cannot import the product's models.
    from tests.system.undo_oracle import undoing

    return undoing.undo(commits, read_rows)
