"""The history of a run as JSON lines: one when a client's operation begins, one when it ends.

Times are those of the monotonic clock, which all processes of a machine share. An operation's
outcome is unknown if it never ended, or if its client did not learn the outcome.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from enum import StrEnum
from pathlib import Path
from typing import IO, Any

UNEXPECTED = "unexpected: "
"""The prefix for errors that an operation's guarantees do not allow."""


class Outcome(StrEnum):
    """The outcome of an operation, as far as its client knows."""

    OK = "ok"
    FAIL = "fail"
    """The operation did not take effect, and never will."""
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Operation:
    """A single operation of a client."""

    process: str
    node: str
    workload: str
    action: str
    argument: Any
    called: float
    returned: float | None
    """The time at which the operation returned, or None if it never did."""
    outcome: Outcome
    result: Any = None
    error: str = ""

    @property
    def ok(self) -> bool:
        return self.outcome is Outcome.OK

    @property
    def failed(self) -> bool:
        return self.outcome is Outcome.FAIL

    def __str__(self) -> str:
        end = "?" if self.returned is None else f"{self.returned:.6f}"
        ending = (
            f" gives {json.dumps(self.result)} {self.error}"
            if self.ok
            else f" {self.outcome} {self.error}"
        )
        argument = json.dumps(self.argument)
        return (
            f"[{self.called:.6f}, {end}] {self.process}: {self.action} {argument}{ending}".rstrip()
        )


class Recorder:
    """Records operations immediately, so that the record survives if the process is killed."""

    def __init__(self, path: Path) -> None:
        self._file: IO[str] = path.open("a", buffering=1)
        self._mutex = threading.Lock()
        self._count = 0

    def invoke(self, process: str, node: str, workload: str, action: str, argument: Any) -> int:
        """Record that an operation is about to begin, and return its number."""
        with self._mutex:
            self._count += 1
            number = self._count
        self._write(
            is_="invoke",
            process=process,
            number=number,
            node=node,
            workload=workload,
            action=action,
            argument=argument,
        )
        return number

    def end(
        self, process: str, number: int, outcome: Outcome, result: Any = None, error: str = ""
    ) -> None:
        """Record the end of an operation."""
        self._write(is_=outcome, process=process, number=number, result=result, error=error)

    def size(self) -> int:
        """Return the offset at which the next line will begin."""
        with self._mutex:
            return self._file.tell()

    def close(self) -> None:
        self._file.close()

    def _write(self, is_: str, **fields: Any) -> None:
        line = json.dumps({"is": is_, "at": time.monotonic(), **fields})
        with self._mutex:
            self._file.write(line + "\n")


def read(paths: Iterable[Path], offset: int = 0) -> list[Operation]:
    """The operations that begin at or after a byte offset in the files, in the order of calls."""
    operations = [operation for path in paths for operation in _read(path, offset)]
    return sorted(operations, key=lambda operation: operation.called)


def _read(path: Path, offset: int) -> Iterable[Operation]:
    begun: dict[tuple[str, int], dict[str, Any]] = {}
    ended: dict[tuple[str, int], dict[str, Any]] = {}
    with path.open("rb") as file:
        file.seek(offset)
        texts = file.readlines()
    for text in texts:
        if not text.endswith(b"\n"):
            break  # The process was killed mid-line, before it acknowledged anything.
        line = json.loads(text)
        kind = begun if line["is"] == "invoke" else ended
        kind[line["process"], line["number"]] = line
    for key, line in begun.items():
        end = ended.get(key, {"at": None, "is": "unknown", "result": None, "error": "no return"})
        yield Operation(
            process=line["process"],
            node=line["node"],
            workload=line["workload"],
            action=line["action"],
            argument=line["argument"],
            called=line["at"],
            returned=end["at"],
            outcome=Outcome(end["is"]),
            result=end["result"],
            error=end["error"],
        )


def write(path: Path, operations: Iterable[Operation]) -> None:
    """Save the history of a failed run, with one line per operation."""
    with path.open("w") as file:
        for operation in operations:
            file.write(json.dumps(asdict(operation)) + "\n")


def load(path: Path) -> list[Operation]:
    """Load a history that `write()` has saved."""
    lines = map(json.loads, path.read_text().splitlines())
    return [Operation(**{**line, "outcome": Outcome(line["outcome"])}) for line in lines]
