"""Decide whether a container's web server and workers may run. This runs in a thread of its own."""

from __future__ import annotations

import json
import signal
import subprocess
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.backends.node_client import retirement
from raftdjango.conf import get_settings, main_alias
from raftdjango.hosting.container import pause, records
from raftdjango.hosting.container.decision import CHECKING, Decision
from raftdjango.hosting.container.inquiry import OPTION, RUN, Inquiry, Verdict
from raftdjango.hosting.container.pause import Level
from raftdjango.hosting.container.supervisor import log
from raftdjango.hosting.container.volume import ownership_file
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.ops.health.container import Phase, run_directory
from raftdjango.ops.health.release_fit import read_site_records
from raftdjango.ops.local_node import node_client
from raftdjango.ops.restore.outcome import Outcome
from raftdjango.utils.files import unsynced

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.hosting.container.gate import Gate

ANSWER_INTERVAL_S = 0.25
RETRY_DELAY_S = 2.0
RETRY_DELAY_MAX_S = 60.0
CUTOVER_WAIT_S = 10.0
"""Most cutovers end within this time, and loading the project meanwhile would slow them down."""
RETIRED = "Another container has retired this image, because its migrations would break this code."
PARTLY_RESTORED = (
    "A restore has not finished, or this machine cannot tell whether it has. If the restore has "
    "failed, run it again or undo it. The site then resumes by itself."
)
KILLED = (
    "The process that checks and migrates the site was killed, possibly because memory ran out. "
    "Restart this container to try again."
)


class Coordinator:
    """The main thread reads the public attributes, and starts or stops the services accordingly.

    While the site is serving, the main thread sleeps, so `wake` is called after a change.
    """

    def __init__(self, gate: Gate, running: Callable[[], Level], wake: Callable[[], None]) -> None:
        self.level = Level.NOTHING
        self.phase = Phase.STARTING
        self.reason = ""
        """Why the container serves no visitors, if the operator may have to act."""
        self.kind = ProblemKind.WAITING_CONTAINER
        """The problem that stands for `reason`."""
        self.verdict = Verdict()
        """The last verdict that allowed the release to run."""
        self.decision = Decision()
        self.child: subprocess.Popen[bytes] | None = None
        self.is_stopping = False
        self.is_in_charge = False
        """Whether the site depends on this container, even while it serves no visitors.

        That is false for a container that is new, or whose site may be running on other volumes.
        """
        self._gate = gate
        self._running = running
        self._wake = wake
        self._follower = pause.Follower()
        self._inquiry = Inquiry(str(run_directory() / "verdict.json"))
        self._refused_for: object = None
        """The state of the databases for which the last refusal holds."""
        self._ask_at = 0.0
        self._retry_delay_s = RETRY_DELAY_S

    @property
    def is_retired(self) -> bool:
        """Whether the web server may be running, although a cutover has retired its code."""
        return self.level is Level.WEB and retirement.is_retired(self.verdict.release)

    def step(self) -> None:
        """React to the state of the databases. This may block for as long as a migration takes."""
        previous = (self.phase, self.decision)
        try:
            self._react()
        finally:
            if (self.phase, self.decision) != previous:
                self._wake()

    def _react(self) -> None:
        if self.is_stopping:
            if self.phase is Phase.SERVING:
                self._decide()  # A container that delays its stop may still be superseded.
            self._stop_serving_for_restore()
            self._follower.answer_cutover(self._running())
            return
        if self._follow_restore() or not self._decide():
            return
        if self.phase is Phase.SERVING:
            self._check_still_fits()
        elif self._should_ask():
            self._start()

    def _stop_serving_for_restore(self) -> None:
        """Stop the web server of a stopping container if a restore is about to replace the data.

        The container does not answer, because the restore would wait in vain for its next answer
        once it has exited. The restore therefore proceeds only if the operator skips this node.
        """
        request = self._follower.find_request() if self._running() else None
        if request and request["level"] == Level.NOTHING:
            self.level, self.phase = Level.NOTHING, Phase.PAUSED

    def _decide(self, misfit: str = "") -> bool:
        """Return whether this volume's data may be served, and stop the site if it may not."""
        previous = self.decision
        decision = self._gate.decide(is_serving=self.phase is Phase.SERVING, misfit=misfit)
        self.decision = decision
        self._log_warnings(previous)
        if decision.reason == CHECKING:
            # Nearly every first start passes through this state, so it is not worth a log line.
            self.phase, self.reason, self.kind = Phase.STARTING, CHECKING, decision.kind
        elif decision.reason:
            # A retired image keeps showing the maintenance page.
            level = Level.WEB if decision.is_misfit else Level.NOTHING
            if not decision.is_misfit:
                self.is_in_charge = decision.awaits_operator
            self._refuse(decision.reason, level, kind=decision.kind)
        elif previous.reason and not previous.is_misfit:
            self._start_again()
        return decision.may_serve

    def _log_warnings(self, previous: Decision) -> None:
        decision = self.decision
        if decision.unclaimed and decision.unclaimed != previous.unclaimed:
            log(decision.unclaimed)
        if decision.is_unconfirmed and not previous.is_unconfirmed:
            log(Problem.create(ProblemKind.UNCONFIRMED_VOLUME, machine=get_settings().node_id).text)

    def _follow_restore(self) -> bool:
        """Return whether a restore keeps the site from starting."""
        follower = self._follower
        if self.phase is Phase.PAUSED:
            # On a machine that is behind, a lease that is being renewed would seem to have expired.
            node_client(main_alias()).refresh(timeout_s=get_settings().commit_timeout_s)
        if request := follower.find_request():
            if self.phase is not Phase.PAUSED:
                log("Pausing for a restore or a migration.")
            self.phase, self.reason = Phase.PAUSED, ""
            self.level = min(self.level, Level(request["level"]))
            self.is_in_charge |= request["level"] == Level.NOTHING
            self._wake()  # The answer is a write, which may have to wait.
            follower.answer(request, self._running())
            return True
        # The previous container on this volume may have been pausing.
        if self.phase is not Phase.PAUSED and not follower.is_undecided:
            return False
        result = follower.find_outcome() if self.phase is Phase.PAUSED else Outcome.INCOMPLETE
        if result is Outcome.INCOMPLETE:
            self.is_in_charge = True
            self._refuse(PARTLY_RESTORED, Level.NOTHING, Phase.PAUSED)
            return True
        if result is Outcome.RESTORED:
            self._inquiry = Inquiry(self._inquiry.file, follows_restore=True)
            self._gate.note_restore()
        self._start_again()
        return False

    def _start_again(self) -> None:
        self.phase, self.reason = Phase.STARTING, ""
        self._refused_for, self._ask_at = None, 0.0

    def _check_still_fits(self) -> None:
        release = self.verdict.release
        if retirement.is_retired(release):
            self._start_again()
            self._ask_at = time.monotonic() + CUTOVER_WAIT_S
            # The web server now sends the maintenance page.
            self._refuse(RETIRED, Level.WEB)
        elif not records.read(records.RELEASE + release):
            log("The data has been replaced with data that this image has never used.")
            self.level = Level.NOTHING
            self._start_again()

    def _should_ask(self) -> bool:
        if self._running() > self.level:
            return False
        if self.reason == RETIRED and not retirement.is_retired(self.verdict.release):
            return True  # The migration has failed.
        if time.monotonic() < self._ask_at:
            return False
        self._ask_at = time.monotonic() + RETRY_DELAY_S
        return self._refused_for != read_site_records()

    def _start(self) -> None:
        state = read_site_records()
        verdict = self._ask()
        self._inquiry.failure = verdict.failure or self._inquiry.failure
        if not verdict.refusal and self._follower.find_request():
            return  # A cutover may have been told that no worker is running here.
        # Meanwhile, the raftnode may have found that the data is outdated.
        if self._decide(misfit=verdict.refusal):
            self.verdict = verdict
            self._inquiry = Inquiry(self._inquiry.file)
            self._retry_delay_s = RETRY_DELAY_S
            self.level, self.phase, self.reason = Level.ALL, Phase.SERVING, ""
            self.is_in_charge = True
        if not self.decision.is_misfit:
            return
        self.is_in_charge |= verdict.has_no_fitting_image and len(get_settings().nodes) == 1
        self._refused_for = None if verdict.is_temporary else state
        if verdict.is_temporary:
            self._ask_at = time.monotonic() + self._retry_delay_s
            self._retry_delay_s = min(2 * self._retry_delay_s, RETRY_DELAY_MAX_S)

    def _ask(self) -> Verdict:
        file = run_directory() / "verdict.json"
        unsynced.remove(file)
        command = [*RUN, OPTION, json.dumps(vars(self._inquiry))]
        self.child = subprocess.Popen(command, stdin=subprocess.DEVNULL)  # noqa: S603
        if self.is_stopping:  # The stop may have begun before there was a child to terminate.
            self.child.terminate()
        status = self._wait_for_child(self.child)
        self.child = None
        with suppress(FileNotFoundError):
            return Verdict(**json.loads(file.read_bytes()))
        if status == -signal.SIGKILL:
            # Ask again, because a cutover may have to be concluded.
            return Verdict(refusal=KILLED, failure=KILLED, is_temporary=True)
        refusal = "The project could not be loaded. The container's log shows the error."
        return Verdict(refusal=refusal, is_temporary=True)

    def _wait_for_child(self, child: subprocess.Popen[bytes]) -> int:
        """Keep answering cutovers, because the child may be waiting for one of them to end."""
        while True:
            with suppress(subprocess.TimeoutExpired):
                return child.wait(ANSWER_INTERVAL_S)
            # An answer counts for the whole node, so a guest would hide a silent container.
            if ownership_file().exists():
                self._follower.answer_cutover(self._running())

    def _refuse(
        self,
        reason: str,
        level_max: Level,
        phase: Phase = Phase.REFUSED,
        kind: ProblemKind = ProblemKind.WAITING_CONTAINER,
    ) -> None:
        if reason != self.reason and not self.is_stopping:
            log(f"This container serves no visitors. {reason}")
        self.level = min(self.level, level_max)
        self.phase, self.reason, self.kind = phase, reason, kind
