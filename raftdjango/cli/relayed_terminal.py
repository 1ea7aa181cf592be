"""The dialog of a `raftctl` whose operator is at another computer. See `formats/wire/relay.py`."""

from __future__ import annotations

import json
import sys
import threading
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import TYPE_CHECKING, Any

from raftdjango.cli.terminal import Terminal
from raftdjango.formats.wire.relay import MESSAGE_PREFIX, QUESTION_PREFIX
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftdjango.utils.files.progress import ProgressCallback

_send_lock = threading.Lock()


class RelayedTerminal(Terminal):
    """Passes messages, progress and questions on to the operator's own terminal."""

    manages_services = True

    def say(self, text: str) -> None:
        self._tell("say", text)

    def warn(self, text: str, *, is_error: bool = False) -> None:
        self._tell("warn", text)

    def report(self, result: object, indent: int | None = None) -> None:
        self._tell("report", result)

    def step(self, label: str) -> ProgressCallback:
        last_percent = None

        def report_progress(done: int, total: int) -> None:
            nonlocal last_percent
            percent = 100 * done // total if total else 100
            if percent != last_percent:
                last_percent = percent
                self._tell("step", label, done, total)

        return report_progress

    def working(self, label: str) -> AbstractContextManager[None]:
        self.begin(label)
        return nullcontext()

    def confirm(self, question: str) -> None:
        if not self._assume_yes:
            self._ask("confirm", question)

    def require(self, question: str, flag: str) -> None:
        self._ask("require", question, flag)

    def choose(self, question: str, choices: Mapping[str, str]) -> str:
        return str(self._ask("choose", question, dict(choices)))

    def notify(self, event: str, data: object = None) -> None:
        self._ask("notify", event, data)

    def _tell(self, *call: object) -> None:
        with suppress(BrokenPipeError):  # A restore must not stop halfway if nobody is watching.
            self._send(MESSAGE_PREFIX, call)

    def _ask(self, *call: object) -> Any:
        self._send(QUESTION_PREFIX, call)
        line = sys.stdin.readline()
        if not line:
            raise OperationAborted("The connection was lost before the question was answered.")
        reply = json.loads(line)
        if "error" in reply:
            raise OperationAborted(reply["error"])
        return reply["answer"]

    def _send(self, prefix: str, call: tuple[object, ...]) -> None:
        with _send_lock:
            self._stdout.write(prefix + json.dumps(call))
            self._stdout.flush()
