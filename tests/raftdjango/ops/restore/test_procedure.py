"""The steps of a full restore, with each way to pause, and with pretended files and raftnodes."""

import errno
import itertools
import signal
import sqlite3
from collections import defaultdict
from contextlib import closing, nullcontext, suppress
from types import SimpleNamespace
from unittest import mock

import pytest

from raftdjango.cli.text import restore as restore_text
from raftdjango.hosting.container import records
from raftdjango.hosting.container import restoring as container
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore import caches, pauses, plan, procedure, undo_steps
from raftdjango.ops.restore.preview import DatabasePreview
from raftdjango.ops.restore.request import RestoreRequest, Source
from raftdjango.ops.restore.tasks import RestoredTasks
from raftdjango.ops.restore.undo import UndoPoint
from raftdjango.utils.advice import SITE_OPTION_VARIABLE

ALIASES = ["default", "other"]
PAUSES = ["agent", "lease", "operator"]


class Connection(Dialog):
    """An operator who agrees to everything, until the connection is lost at a given call."""

    def __init__(self, site, cut_at):
        super().__init__()
        self._site = site
        self._calls = itertools.count()
        self._cut_at = cut_at
        self.is_cut = False

    def _use(self, *arguments, **options):
        if next(self._calls) == self._cut_at:
            self.is_cut = True
            if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN and self._site.sends_hangup:
                raise Killed
        if self.is_cut:
            raise OSError(errno.EIO, "Input/output error")
        self.messages += arguments

    say = warn = confirm = require = _use

    def step(self, label):
        return self._use

    def notify(self, event, data=None):
        self._use()
        self._site.steps.append("workers" if event == pauses.CONFIRMED_EVENT else "web")

    def choose(self, question, choices):
        self._use(question)
        return "--hold-tasks"


class Killed(BaseException):
    """The default effect of SIGHUP."""


class Site:
    def __init__(self, directory, monkeypatch):
        self.directory = directory
        self.sends_hangup = False
        self.tasks = RestoredTasks()
        self.failing_alias = None
        self.steps = []
        undo_point = UndoPoint(file=directory / "before-restore-20270101T000000000000.sqlite3")
        requester = SimpleNamespace(
            stop_workers=lambda: self.steps.append("workers"),
            stop_web_servers=lambda versions: self.steps.append("web"),
            end=lambda has_succeeded: None,
        )
        for module, name, fake in [
            (procedure, "plan_restore", lambda request, listener: nullcontext(self._plan())),
            (procedure, "node_client", mock.Mock()),
            (procedure, "local_state", lambda path: None),
            (procedure, "has_project_tables", lambda path: True),
            (procedure, "InterferenceCheck", mock.Mock()),
            (plan, "_prepare_tasks", self._prepare_tasks),
            (caches, "cache_aliases", list),
            (pauses, "read_versions", lambda plan: {}),
            (pauses, "get_status", lambda alias, timeout_s: {"members": []}),
            (undo_steps, "create_undo_point", lambda *arguments: undo_point),
            (restore_text, "record_event", lambda alias, kind, text: self.steps.append(text)),
            (container.pause, "Requester", lambda nodes, timeout_s: requester),
            (container, "_last_job_start", lambda timeout_s: 4e9),
        ]:
            monkeypatch.setattr(module, name, fake)

    def _prepare_tasks(self, *paths, hold):
        if hold:
            self.steps.append("held")
        return self.tasks

    def _plan(self):
        return plan.ReplacementPlan(
            databases=tuple(map(self._replacement, ALIASES)),
            findings=plan.Findings(),
            all_databases=True,
            overwrites_rows=True,
            timeout_s=1,
        )

    def _replacement(self, alias):
        def send(on_read, on_sent):
            on_sent(1, 1)
            return b"digest", ["n3: The node is down."]

        def commit(digest):
            if alias == self.failing_alias:
                raise OperationAborted("No leader.")
            self.steps.append(alias)
            return 7

        path = self.directory / alias
        with closing(sqlite3.connect(path)) as file:
            file.execute(
                "CREATE TABLE IF NOT EXISTS django_celery_beat_periodictask AS "
                "SELECT 'charge' name, 'shop.charge' task, 1 enabled"
            )
        return plan.Replacement(
            preview=DatabasePreview(alias, "backup", [], self.tasks),
            path=path,
            origin=None,
            pending=mock.Mock(send=send, commit=commit),
        )

    def restore(self, kind, dialog, **fields):
        self.steps.clear()
        request = RestoreRequest(**{"source": Source(), "all_databases": True, **fields})
        if kind == "lease":
            pause = container.LeasePause(request, dialog, "")
        else:
            pause = (pauses.AgentPause if kind == "agent" else pauses.OperatorPause)(dialog)
        printer = restore_text.RestorePrinter(dialog, defaultdict(dict), all_databases=True)
        procedure.restore(request, printer, dialog, pause)

    @property
    def replaced(self):
        return [step for step in self.steps if step in ALIASES]


@pytest.fixture
def site(tmp_path, monkeypatch):
    # The tests may run under nohup.
    previous = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield Site(tmp_path, monkeypatch)
    assert signal.signal(signal.SIGHUP, previous) is signal.SIG_DFL


@pytest.mark.parametrize("sends_hangup", [False, True])
@pytest.mark.parametrize("kind", PAUSES)
def test_a_lost_connection_leaves_all_databases_replaced_or_none(site, kind, sends_hangup):
    site.sends_hangup = sends_hangup
    site.tasks.repeated["mail"] = 1
    outcomes = []
    for cut_at in itertools.count():
        connection = Connection(site, cut_at)
        with suppress(OSError, Killed):
            site.restore(kind, connection)
        if not connection.is_cut:
            break
        outcomes.append(bool(site.replaced))
        if site.replaced:
            pause = ["held", "held"] if kind == "operator" else ["workers", "held", "held", "web"]
            assert site.steps[:-1] == [*pause, *ALIASES]
            assert all(f" {alias}:2027" in site.steps[-1] for alias in ALIASES)
        else:
            assert "web" not in site.steps
    assert outcomes == sorted(outcomes)
    assert set(outcomes) == {False, True}


@pytest.mark.parametrize("kind", PAUSES)
def test_yes_does_not_run_a_task_again(site, kind):
    site.tasks.repeated["mail"] = 1
    with pytest.raises(OperationAborted, match=r"(?s)--hold-tasks.*--run-tasks"):
        site.restore(kind, Dialog())
    assert site.steps == []


def test_the_operator_confirms_the_pause_and_is_told_to_keep_a_partial_restore_stopped(site):
    site.failing_alias = "other"
    connection = Connection(site, None)
    with pytest.raises(OperationAborted, match="Only the following databases were restored"):
        site.restore("operator", connection)
    assert "Have you stopped them?" in connection.messages
    assert "keep the web servers, workers and jobs stopped" in connection.messages[-1]


def test_the_data_that_a_container_restores_says_which_jobs_have_run(site):
    site.failing_alias = "other"  # Nothing that follows the commits can write the record.
    with pytest.raises(OperationAborted):
        site.restore("lease", Dialog())
    with closing(sqlite3.connect(site.directory / "default")) as file:
        rows = file.execute(f"SELECT name, value FROM {records.CONTAINER_TABLE}").fetchall()
    assert rows == [(records.RESTORED, "[4000000000.0, false]")]


@pytest.mark.parametrize(
    ("option", "fields", "is_warned"),
    [
        ("--site staging", {"source": Source(archive="/production")}, True),
        ("--site staging", {"is_before_start": True}, True),
        ("--site staging", {}, False),
        ("", {"same_site": True}, True),
        ("", {"is_before_start": True}, False),
    ],
)
def test_a_possible_copy_is_warned_of_its_schedules(site, monkeypatch, option, fields, is_warned):
    monkeypatch.setenv(SITE_OPTION_VARIABLE, option)
    dialog = Dialog()
    site.restore("agent", dialog, dry_run=True, **fields)
    assert ("charge" in str(dialog.messages)) is is_warned
    assert site.steps == []


@pytest.mark.parametrize(("has_tables", "last"), [(True, "other"), (False, "default")])
def test_an_empty_site_stays_empty_until_the_last_database_is_replaced(
    site, monkeypatch, has_tables, last
):
    monkeypatch.setattr(procedure, "has_project_tables", lambda path: has_tables)
    site.restore("agent", Dialog())
    assert site.replaced[-1] == last
