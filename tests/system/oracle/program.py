"""A program is one transaction, fully determined by its seed and its query results."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from random import Random
from typing import Any

from django.db import connection, transaction
from django.db.models import Model

from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionConflict
from tests.system.oracle import schema
from tests.system.oracle.history import Record, Round
from tests.system.oracle.models import Key, Part
from tests.system.oracle.steps import COMPOUND, CREATING, SINGLE

REJECTIONS = (TransactionConflict, ClusterUnavailable, CommitUncertain)
STEPS = CREATING | SINGLE | COMPOUND
IN_BLOCKS = [*SINGLE, *2 * [*CREATING, *COMPOUND]]
WORDS = "a b B c d e f g h k m n p".split()  # noqa: SIM905
SHOWN_MAX = 600


class Abandon(Exception):
    """Raised by a program to roll back an atomic block or a savepoint."""


class Program:
    def __init__(self, record: Record, round_: Round, *, keys_given: bool = False) -> None:
        self.random = Random(record.seed)
        self.answers: list[str] = []
        self.rejection = ""
        self.after_step: Callable[[], None] = lambda: None
        self._is_abandoned = False
        self._first_live = 0
        """The objects before this position in `_new` may have been rolled back."""
        self._hints = record.hints
        self._given = iter(record.keys if keys_given else ())
        self._new: list[Model] = []
        # Outside `atomic()`, an insert returns its key only after the commit. The key would not be
        # recorded if the process were killed in between.
        self._alone = [*SINGLE] if round_.faults == "kill" else [*SINGLE, *2 * [*CREATING]]

    def n(self, below: int) -> int:
        return self.random.randrange(below)

    def one(self, *choices: Any) -> Any:
        return self.random.choice(choices)

    def word(self) -> str:
        return self.one(*WORDS)

    def name(self) -> str:
        """Choose a name. About half of the choices violate a unique constraint."""
        return self.word() + self.one("", "", "1", "2", "3")

    def words(self) -> str:
        return f"{self.word()} {self.word()}"

    def key(self, model: type[Model]) -> int:
        """Choose a key whose row probably exists."""
        return self.one(*self._hints[model._meta.db_table] or [1])

    def give(self, new: Model) -> int | None:
        """Track a new object with an auto-increment key. Return its preset key, if any."""
        self._new.append(new)
        return next(self._given, None)

    @property
    def keys(self) -> list[int | None]:
        return [new.id for new in self._new]

    @property
    def live_keys(self) -> list[str]:
        """The table and key of each row that the ORM has inserted since the last rollback."""
        return [
            f"{new._meta.get_field('id').model._meta.db_table} {new.id}"
            for new in self._new[self._first_live :]
            if not new._state.adding and not isinstance(new, Part)
        ]

    def run(self) -> None:
        Key.give.set(self.give)
        shapes = {self._block: 60, self._statement: 33, self._manual: 4, self._migration: 3}
        (shape,) = self.random.choices(list(shapes), list(shapes.values()))
        try:
            shape()
        except Exception as error:
            self._failed("end", error)
        else:
            if self.rejection and not self._is_abandoned:
                self.rejection = ""
                self.answers.append("end: it returned, though it had been rejected")
            else:
                self._tell("end", "returned")

    def _statement(self) -> None:
        self._step(self.one(*self._alone))

    def _migration(self) -> None:
        with connection.schema_editor() as editor:
            self._tell("migrate", schema.migrate(editor, self.random))

    def _manual(self) -> None:
        transaction.set_autocommit(False)
        try:
            self._step("spend")  # Python's driver begins a transaction only for a write.
            self._catching("savepoint", lambda: self._block(depth=1))
            transaction.commit()
        finally:
            transaction.rollback()
            transaction.set_autocommit(True)

    def _block(self, depth: int = 0) -> None:
        with transaction.atomic(savepoint=bool(self.n(8))):
            for _ in range(self.one(1, 1, 2, 3, 4, 6)):
                if depth < 2 and not self.n(6):
                    self._catching("savepoint", lambda: self._block(depth + 1))
                    continue
                name = self.one(*IN_BLOCKS)
                way = self.n(10)
                if way < 5:
                    self._catching(name, lambda name=name: self._in_savepoint(name))
                elif way < 7:
                    self._catching(name, lambda name=name: self._step(name))
                else:
                    self._step(name)
            end = self.n(8 if depth else 30)
            if end == 0:
                raise Abandon
            if end == 1:
                self._is_abandoned = True
                self._first_live = len(self._new)
                transaction.set_rollback(True)

    def _in_savepoint(self, name: str) -> None:
        with transaction.atomic():
            self._step(name)

    def _step(self, name: str) -> None:
        self._tell(name, STEPS[name](self))
        self.after_step()

    def _catching(self, name: str, action: Callable[[], None]) -> None:
        """Continue after any error. After a conflict, the block must not appear to commit."""
        try:
            action()
        except ClusterUnavailable:
            raise
        except Exception as error:
            self._failed(name, error)

    def _failed(self, name: str, error: Exception) -> None:
        self._first_live = len(self._new)
        said = f"{type(error).__name__}: {error.args[0] if error.args else ''}"
        if isinstance(error, REJECTIONS):
            self.rejection = self.rejection or said
        self._tell(name, said)

    def _tell(self, name: str, answer: Any) -> None:
        if not self.rejection:
            text = ascii(answer)
            if len(text) > SHOWN_MAX:
                text = f"{text[:SHOWN_MAX]}... {blake2b(text.encode(), digest_size=8).hexdigest()}"
            self.answers.append(f"{name}: {text}")
