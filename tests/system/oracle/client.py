"""Scripts for a client process, which runs programs on its node and records them in a journal."""

from __future__ import annotations

import json
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import (
    AbstractContextManager,
    ExitStack,
    closing,
    contextmanager,
    nullcontext,
    suppress,
)
from contextvars import ContextVar
from dataclasses import replace
from random import Random
from typing import Any
from unittest import mock

from django.conf import settings
from django.db import connection
from django.db.transaction import atomic
from django.test import override_settings

from raftdjango import __version__, transaction
from raftdjango.backends.node_client.own_writes import recording
from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.backends.sqlite3 import executor, large_inserts, modes
from raftdjango.backends.sqlite3.modes import HOLD_LIMIT_S
from raftdjango.backends.sqlite3.write_lock import WriteLock
from raftdjango.conf import get_settings
from raftdjango.consistency import last_write, linearizable
from raftdjango.exceptions import NotReplicable
from raftdjango.formats.data_dir.replica_marker import is_replica
from raftdjango.formats.entries import ChangeWhere, WriteSet, decode_command
from raftdjango.formats.wire.commit_token import CommitToken
from raftdjango.models import Outcome
from tests.support.waiting import TIMEOUT_S
from tests.system.oracle import schema
from tests.system.oracle.faults import STALL_S, Faults
from tests.system.oracle.history import Record, Round
from tests.system.oracle.liveness import run_in_threads
from tests.system.oracle.mistakes import MISTAKES
from tests.system.oracle.models import Booking, Key, Sample
from tests.system.oracle.program import Program
from tests.system.oracle.yields import before_each_query, yield_and_pause

HINTED = {f"oracle_{name}": "id" for name in ("author", "book", "booking", "note", "sample")}
HINTED["oracle_novel"] = "book_ptr_id"
SETTINGS: dict[str, dict[str, float]] = {
    # Use long timeouts, so that a transaction gets and keeps the write lock even on a busy machine.
    "none": {"ELECTION_TIMEOUT_MS": 5000},
    "yields": {"ELECTION_TIMEOUT_MS": 5000},
    "lock": {},
    # An election takes longer than this timeout, so some commits have an uncertain outcome.
    "kill": {"COMMIT_TIMEOUT_S": 1.0},
}
TIMEOUTS_S = {"none": HOLD_LIMIT_S, "yields": HOLD_LIMIT_S, "lock": STALL_S - 0.05, "kill": 5}
"""The value of `OPTIONS["timeout"]`, and the time that a holder may be idle, by fault level."""
IS_EARLIER_RELEASE = __version__.startswith("0.9.")
"""Release 0.9 may read stale data with the default settings."""
_open_blocks = ExitStack()
_before_proposal: ContextVar[Callable[[bytes, bytes], None]] = ContextVar("before_proposal")
_current_record: ContextVar[Record] = ContextVar("current_record")


def create() -> bool:
    """Create the tables. This fails until the leader has heard from every node."""
    with suppress(NotReplicable):
        catch_up()
        schema.create()
        return True
    return False


def catch_up() -> None:
    with linearizable(timeout_s=TIMEOUT_S):
        Outcome.objects.exists()


def decide(proposal: str, expires_at_ms: int) -> int | None:
    """Return the log index of a proposal, or None if it will never be applied."""
    catch_up()
    uncertain = CommitToken("default", bytes.fromhex(proposal), expires_at_ms)
    made = transaction.resolve(str(uncertain), TIMEOUT_S)
    assert made is not None
    return Outcome.objects.get(pk=uncertain.proposal_id).log_index if made else None


def _slow_to_yield() -> AbstractContextManager[object]:
    if not hasattr(modes, "YIELD_TIMEOUT_S"):  # Release 0.9 has a setting instead.
        extra = {} if settings.RAFTDJANGO["KEEP_LOCK"] else {"LOCK_YIELD_MS": 5000}
        return override_settings(RAFTDJANGO=settings.RAFTDJANGO | extra)
    from tests.support.backend.yielding import slow_to_yield

    return slow_to_yield(5)


def work(conditions: dict[str, Any], name: str, journal: str, until: float) -> list[str]:
    """Run programs until the monotonic clock reaches `until`. Return `LockMonitor`'s findings."""
    round_ = Round(**conditions)
    if round_.mistake:
        MISTAKES[round_.mistake]()
    if IS_EARLIER_RELEASE:  # A stale read in the last round's outage would fail the first write.
        connection.close_if_unusable_or_obsolete()
    connection.close()
    mode = None if round_.mode in {"mixed", "KEEP_LOCK"} else round_.mode
    overrides = SETTINGS[round_.faults] | {"KEEP_LOCK": round_.mode == "KEEP_LOCK"}
    timeout_s = TIMEOUTS_S[round_.faults]
    connection.settings_dict["OPTIONS"].update(transaction_mode=mode, timeout=timeout_s)
    file = f"file:{connection.settings_dict['NAME']}?mode=ro"
    # Threads share the settings, so only a lone thread can change DEBUG for each program.
    settings.DEBUG = Random(f"{round_.name}/{name}").random() < 0.3
    with (
        override_settings(RAFTDJANGO=settings.RAFTDJANGO | overrides),
        _slow_to_yield() if round_.faults in {"none", "yields"} else nullcontext(),
        _instrumented(round_),
        _threshold_for_large_changes(name),
        open(journal, "ab", buffering=0) as lines,  # noqa: PTH123
    ):

        def note(record: Record) -> None:
            lines.write(json.dumps(vars(record)).encode() + b"\n")

        def run_program(seed: str) -> None:
            with closing(sqlite3.connect(file, uri=True)) as local:
                _run(seed, round_, local, note)

        programs_min = 0 if round_.has_faults else 2
        return run_in_threads(
            run_program, f"{round_.name}/{name}", round_.threads, until, programs_min
        )


@contextmanager
def _instrumented(round_: Round) -> Iterator[None]:
    """Patch raftdjango once for all threads. The patches report to each thread's own program."""
    propose = SocketClient.propose
    replay = executor.replay

    def recording_propose(
        client: SocketClient, proposal_id: bytes, command: bytes, **options: Any
    ) -> Any:
        if before_proposal := _before_proposal.get(None):  # The watchdog has no program.
            before_proposal(proposal_id, command)
        return propose(client, proposal_id, command, **options)

    def recording_replay(*arguments: Any, **options: Any) -> Any:
        faults = _current_record.get().faults
        if faults and faults[-1].startswith("yield_lock"):
            faults.append("replay after yield_lock()")
        return replay(*arguments, **options)

    def short_limits(*arguments: Any) -> Any:
        limits = limits_for(*arguments)
        return replace(limits, idle_s=min(limits.idle_s, TIMEOUTS_S[round_.faults]))

    with ExitStack() as patches:
        if round_.has_faults and not IS_EARLIER_RELEASE:
            limits_for = WriteLock._limits_for
            patches.enter_context(mock.patch.object(WriteLock, "_limits_for", short_limits))
        patches.enter_context(mock.patch.object(SocketClient, "propose", recording_propose))
        patches.enter_context(mock.patch.object(executor, "replay", recording_replay))
        if round_.faults != "none":
            # Send even small inserts in chunks, unless keys must be in commit order.
            patches.enter_context(mock.patch.object(large_inserts, "CHUNK_ROWS", 25))
        if round_.has_faults:
            # Check for an interruption after every step. These statements are so short that they
            # would otherwise finish before the first check.
            steps = "raftdjango.backends.sqlite3.connection.STEPS_BETWEEN_CHECKS"
            patches.enter_context(mock.patch(steps, 1))
        yield


def _threshold_for_large_changes(client_name: str) -> AbstractContextManager[None]:
    """Let some clients send every UPDATE and DELETE that qualifies without its rows."""
    if IS_EARLIER_RELEASE or int(client_name.partition(".")[0]) % 4:
        return nullcontext()
    from tests.support.backend.large_changes import every_change_is_large

    return every_change_is_large()


def _run(
    seed: str, round_: Round, local: sqlite3.Connection, note: Callable[[Record], Any]
) -> None:
    random = Random(f"conditions of {seed}")
    record = Record(seed, _hints(local, random), _applied(local))
    program = Program(record, round_)
    if round_.threads == 1:
        settings.DEBUG = random.random() < 0.3
    mode = random.choice([None, "IMMEDIATE", "DEFERRED"]) if round_.mode == "mixed" else None
    record.conditions = f"{mode or round_.mode}, DEBUG={settings.DEBUG}"
    if random.random() < 0.03:
        connection.close()
    connection.ensure_connection()
    faults = Faults(random, record.faults, may_die=round_.faults == "kill")

    def before_proposal(proposal_id: bytes, command: bytes) -> None:
        """Record everything that the judge needs.

        This process may be killed before it learns the outcome.
        """
        decoded = decode_command(command)
        if isinstance(decoded.body, WriteSet):
            record.answers = program.answers
            record.keys = program.keys
            record.live_keys = program.live_keys
            record.proposal = proposal_id.hex(), decoded.expires_at_ms
            if decoded.body.reads and ChangeWhere in map(type, decoded.body.operations):
                record.faults.append("uncaptured change")
            note(record)
            faults.before_proposal()

    _before_proposal.set(before_proposal)
    _current_record.set(record)
    if not (IS_EARLIER_RELEASE or is_replica(get_settings().data_dir)):
        record.current_at = time.monotonic()
    with (
        recording() as written,
        transaction.transaction_mode(mode) if mode else nullcontext(),
        nullcontext() if round_.faults == "none" else _yielding(program, record, local),
        faults.happening() if round_.has_faults else nullcontext(),
    ):
        program.run()
    record.ended_at = time.monotonic()
    record.live_keys = program.live_keys
    record.answers = program.answers
    record.keys = program.keys
    record.rejection = program.rejection
    record.index = _commit_index(local, record) if written.committed else None
    record.last = _applied(local)
    if not record.rejection.startswith("CommitUncertain"):
        record.proposal = None
    note(record)


@contextmanager
def _yielding(program: Program, record: Record, local: sqlite3.Connection) -> Iterator[None]:
    """Make a program call `yield_lock()` at random points, and record the yields."""
    random = Random(f"yields of {record.seed}")
    probability = random.choice([0, 0.1, 0.3])

    def maybe_yield() -> None:
        if random.random() < probability and yield_and_pause(random):
            for key in program.live_keys:
                record.reserved_keys.setdefault(key, _applied(local))
            kind = "yield_lock_in_savepoint" if any(connection.savepoint_ids) else "yield_lock"
            record.faults.append(f"{kind} after {len(program.answers)} steps")

    program.after_step = maybe_yield
    with before_each_query(maybe_yield):
        yield


def _commit_index(local: sqlite3.Connection, record: Record) -> int:
    """Return the index at which a program's last proposal took effect.

    If the proposal was resent, `last_write()` may be the index of a later duplicate entry.
    """
    proposal_id, _ = record.proposal
    query = "SELECT log_index FROM raftdjango_outcome WHERE proposal_id = ?"
    rows = local.execute(query, [bytes.fromhex(proposal_id)]).fetchall()
    return rows[0][0] if rows else last_write()


def _applied(local: sqlite3.Connection) -> int:
    return local.execute("SELECT applied_index FROM raftdjango_state").fetchall()[0][0]


def _hints(local: sqlite3.Connection, random: Random) -> dict[str, list[int]]:
    hints = {}
    for table, column in HINTED.items():
        keys = [key for (key,) in local.execute(f"SELECT {column} FROM {table} ORDER BY 1")]
        hints[table] = random.sample(keys, min(3, len(keys)))
    return hints


# These scripts run one transaction in steps, so that a test can replace the leader between them.


def begin_and_insert(hour: int) -> list[int]:
    """Begin a transaction that inserts into two tables, and return the new keys."""
    catch_up()
    Key.give.set(lambda new: None)
    _open_blocks.enter_context(atomic())
    _open_blocks.enter_context(atomic())
    return [Booking.objects.create(hour=hour).pk, Sample.objects.create(big=hour).pk]


def yield_lock() -> None:
    transaction.yield_lock()


def commit() -> None:
    _open_blocks.close()


def stored_keys(hour: int) -> list[int]:
    catch_up()
    return [
        row.pk for row in (*Booking.objects.filter(hour=hour), *Sample.objects.filter(big=hour))
    ]
