"""A forked child never waits for its parent's threads, and never releases its parent's locks."""

from __future__ import annotations

import ast
import os
import signal
import threading
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from unittest import mock

import pytest
from django.db import connection
from django.test import TransactionTestCase

from raftdjango.backends.node_client import ids, local_database, peer_probes
from raftdjango.formats.sql import values
from raftdjango.integration.migration_lease import current_holder, migration_lock
from raftdjango.locks import lock
from raftdjango.models import LockPlace
from raftdjango.node.applier import regexp
from raftdjango.testing import cluster, injection
from raftdjango.utils import forks
from raftdjango.utils.forks import PerProcess, fork_barrier
from tests import ROOT
from tests.support.backend.models import Account
from tests.support.waiting import TIMEOUT_S

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning"),
]


def run_in_child(function: Callable[[], object]) -> None:
    """Call the function in a forked child, and fail if it raises an exception or hangs."""
    child = os.fork()
    if not child:
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(int(TIMEOUT_S))
            function()
            os._exit(0)
        finally:
            traceback.print_exc()
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


@contextmanager
def paused_thread(work: Callable[[Callable[[], None]], object]) -> Iterator[None]:
    """Run `work(pause)` in a thread, which stays inside `pause()` for the duration of the block."""
    has_paused = threading.Event()
    may_resume = threading.Event()

    def pause() -> None:
        has_paused.set()
        may_resume.wait()

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(work, pause)
        try:
            assert has_paused.wait(TIMEOUT_S)
            yield
        finally:
            may_resume.set()
        future.result()


def held_by_another_thread(mutex):
    def hold(pause):
        with mutex:
            pause()

    return paused_thread(hold)


class TestWithADatabase(TransactionTestCase):
    def test_a_child_writes_while_another_thread_generates_a_proposal_id(self):
        with held_by_another_thread(ids.proposal_ids._lock.get()):
            run_in_child(Account.objects.create)
        assert Account.objects.count() == 1

    def test_a_child_that_leaves_the_block_does_not_release_a_named_lock(self):
        with ExitStack() as block:
            block.enter_context(lock("report"))
            run_in_child(block.close)
            assert LockPlace.objects.exists()
        assert not LockPlace.objects.exists()

    def test_a_child_that_leaves_the_block_does_not_release_the_migration_lock(self):
        replication = connection.replication
        with ExitStack() as block:
            lease = block.enter_context(migration_lock(replication, on_wait=print))
            run_in_child(block.close)
            assert current_holder(replication) == lease.holder


def test_a_child_searches_while_another_thread_does():
    def search():
        assert regexp.regexp("(a)+", "aa")

    with held_by_another_thread(regexp._search_process.get()._lock):
        run_in_child(search)


def test_a_child_evaluates_an_expression_while_another_thread_does():
    def evaluate_slowly(pause):
        values._scratch_connection.get().create_function("pause", 0, pause)
        values.evaluate("pause()")

    with paused_thread(evaluate_slowly):
        run_in_child(lambda: values.evaluate("1"))


def test_a_child_does_not_inherit_the_lock_for_injected_faults():
    with held_by_another_thread(injection._lock.get()):
        run_in_child(lambda: injection._lock.get().acquire())


def test_a_child_does_not_wait_for_its_parents_probe(monkeypatch):
    monkeypatch.setattr(peer_probes, "_get_status_code", lambda url, settings: 200)
    monkeypatch.setattr(peer_probes, "WAIT_S", TIMEOUT_S)
    monkeypatch.setattr(peer_probes, "RESULT_LIFETIME_S", TIMEOUT_S)
    settings = SimpleNamespace(node_id="n1", nodes={"n2": "http://127.0.0.1"}, ca_file="")
    probes = peer_probes.PeerProbes()

    def check():
        assert probes.any_peer_passes("ready", settings)

    check()
    (probe,) = probes._probes.get().values()
    with held_by_another_thread(probe.passed._condition):
        run_in_child(check)


def test_a_fork_without_hooks_gets_its_own_value():
    value = PerProcess(object)
    inherited = value.get()
    with mock.patch.object(forks, "os", SimpleNamespace(getpid=lambda: -1)):
        assert value.get() is not inherited
    assert value.get() is inherited


def test_a_child_with_an_ancestors_process_id_gets_its_own_value(monkeypatch):
    monkeypatch.setattr(forks, "os", SimpleNamespace(getpid=lambda: -1))
    value = PerProcess(object)
    inherited = value.get()

    def check():
        assert value.get() is not inherited

    run_in_child(check)


def test_a_barrier_is_held_during_a_fork_and_released_on_both_sides():
    was_held = []
    # This hook runs after the barrier's hook, because it is registered first.
    os.register_at_fork(before=lambda: was_held.append(barrier._is_owned()))
    barrier = fork_barrier()

    def check():
        assert was_held == [True]
        assert not barrier._is_owned()

    run_in_child(check)
    check()


def test_a_fork_waits_for_a_thread_that_reads_the_local_state(tmp_path, monkeypatch):
    """The watchdog does that to connect, and holds SQLite's global mutexes meanwhile."""
    (path := tmp_path / "db.sqlite3").touch()
    was_held = []

    def read_state(*args, **kwargs):
        was_held.append(forks.innermost_barrier._is_owned())

    monkeypatch.setattr(local_database, "read_state", read_state)
    local_database.local_state(path)
    assert was_held == [True]
    assert forks._barriers[0] is forks.innermost_barrier


def test_the_test_cluster_waits_for_the_barriers_before_it_blocks_writes(monkeypatch):
    """The opposite order would deadlock, because a Celery worker writes while holding a barrier."""
    were_writes_blocked = []

    @contextmanager
    def barrier():
        were_writes_blocked.append(cluster.InProcessCluster._lock.locked())
        yield

    monkeypatch.setattr(forks, "_barriers", [barrier()])
    run_in_child(lambda: None)
    assert were_writes_blocked == [False]


# -- Every lock is accounted for --------------------------------------------------------------------

PRIMITIVES = {
    *(f"threading.{name}" for name in ("Lock", "RLock", "Condition", "Event", "Barrier")),
    *(f"threading.{name}" for name in ("Semaphore", "BoundedSemaphore", "Thread", "Timer")),
    *(f"queue.{name}" for name in ("Queue", "SimpleQueue", "LifoQueue", "PriorityQueue")),
    "concurrent.futures.Future",
    "concurrent.futures.ThreadPoolExecutor",
    # In Python 3.11, all instances share a lock. Use Django's `cached_property` instead.
    "functools.cached_property",
}
NEVER_FORKED = (
    "node/",
    "cli/",
    "hosting/deploy/",
    "ops/restore/",
    "ops/timelines/",
    "node/applier/checkpoints.py",
    "node/applier/database_files.py",
    "node/applier/gate.py",
)
"""Code that only runs in raftnodes and operators' commands, which don't fork without `exec`."""
MAY_BE_FORKED = (
    "node/applier/",
    "node/write_lock/",
    "cli/progress_line.py",
    "cli/relayed_terminal.py",
)
"""The parts of those packages that test runs or management commands use too."""
EXPLAINED = {
    "Each web worker creates these after it is forked, and views cannot reach them.": {
        "web/threads.py": 2,
    },
    "The object belongs to one call or command, which a child does not continue.": {
        "admin/history/jobs.py": 1,
        "admin/views.py": 2,
        "middleware/admission/entering.py": 1,
        "celery/event_loops.py": 1,
        "channels/layer.py": 1,
        "events/watching.py": 1,
        "hosting/container/container.py": 1,
        "hosting/container/linger.py": 1,
        "hosting/container/pause.py": 3,
        "init/survey.py": 3,
        "management/migration_progress.py": 2,
        "cli/progress_line.py": 2,
        "cli/relayed_terminal.py": 1,
        "ops/history/commits.py": 1,
        "ops/parallel.py": 2,
        "integration/patches/sessions.py": 1,
    },
    "The object belongs to a database connection, which a child discards.": {
        "backends/sqlite3/connection.py": 1,
        "backends/sqlite3/local_transaction.py": 1,
        "backends/sqlite3/transaction_state.py": 2,
        "backends/sqlite3/lock_hold.py": 1,
        "backends/node_client/socket.py": 1,
    },
    "The object's owner is replaced in a child, by `PerProcess` or by a fork hook.": {
        "utils/files/temporary.py": 1,
        "admin/history/jobs.py": 1,
        "middleware/admission/gate.py": 1,
        "middleware/admission/rejections.py": 2,
        "integration/patches/error_emails.py": 2,
        "node/applier/regexp.py": 1,
        "backends/sqlite3/idle/sampler.py": 1,
        "backends/sqlite3/lock_queue.py": 1,
        "channels/batching.py": 3,
        "channels/endpoint.py": 4,
        "channels/inboxes.py": 1,
        "backends/node_client/peer_probes.py": 2,
        "events/wakeups.py": 2,
        "middleware/health.py": 1,
        "testing/children.py": 2,
        "testing/leader.py": 1,
    },
    "Only the process that started the consumer, scheduler or lease uses the object.": {
        "celery/broker/gate.py": 1,
        "celery/broker/holder.py": 2,
        "celery/broker/transport.py": 1,
        "celery/forked_beat.py": 1,
        "celery/sender.py": 3,
        "celery/unit_status.py": 1,
        "backends/node_client/worker_pause.py": 1,
        "locks.py": 2,
        "integration/migration_lease.py": 2,
    },
    "The forking thread acquires the lock first.": {"utils/forks.py": 1, "testing/cluster.py": 2},
    "A child starts its own thread when it needs one.": {
        "backends/sqlite3/long_readers.py": 2,
        "backends/sqlite3/row_lease.py": 3,
        "backends/sqlite3/watchdog.py": 1,
        "testing/injection.py": 1,
    },
}
"""The number of locks, queues and threads in each module, grouped by why a fork is harmless."""


def imported_names(tree: ast.AST) -> dict[str, str]:
    names = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names |= {alias.asname: alias.name for alias in node.names if alias.asname}
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                names[alias.asname or alias.name] = f"{node.module}.{alias.name}"
    return names


def called_expressions(tree: ast.AST) -> Iterator[ast.expr]:
    """Yield everything that is called, used as a decorator, or passed as a factory."""
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef):
            yield from node.decorator_list
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "") != "PerProcess":
            yield node.func
            yield from node.args
            yield from (keyword.value for keyword in node.keywords)


def may_be_forked(name: str) -> bool:
    """Return whether a file can run in a process that forks. The longest prefix decides."""
    prefixes = [prefix for prefix in (*NEVER_FORKED, *MAY_BE_FORKED) if name.startswith(prefix)]
    return not prefixes or max(prefixes, key=len) in MAY_BE_FORKED


def count_primitives(source: str) -> int:
    if not any(word in source for word in ("threading", "queue", "futures", "cached_property")):
        return 0
    tree = ast.parse(source)
    names = imported_names(tree)
    count = 0
    for expression in called_expressions(tree):
        if isinstance(expression, ast.Name | ast.Attribute | ast.Subscript):
            first, dot, rest = ast.unparse(expression).partition("[")[0].partition(".")
            if names.get(first, first) + dot + rest in PRIMITIVES:
                count += 1
    return count


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ("lock = threading.Lock()", 1),
        ("from threading import RLock as Mutex\nlock = Mutex()", 1),
        ("locks = defaultdict(threading.Lock)", 1),
        ("lock: threading.Lock = field(default_factory=threading.Lock)", 1),
        ("@functools.cached_property\ndef value(self): ...", 1),
        ("lock = PerProcess(threading.Lock)", 0),
    ],
)
def test_the_search_finds_unprotected_locks(source, count):
    assert count_primitives(source) == count


def test_every_lock_of_an_application_process_is_protected_or_explained():
    package = ROOT / "raftdjango"
    found = Counter()
    for path in package.rglob("*.py"):
        name = path.relative_to(package).as_posix()
        if may_be_forked(name) and (count := count_primitives(path.read_text())):
            found[name] = count
    assert found == sum(map(Counter, EXPLAINED.values()), Counter()), (
        "A forked child can inherit a lock that is held. Protect each new lock, queue or thread as "
        "described in raftdjango/utils/forks.py, or record in EXPLAINED why it needs no protection."
    )
