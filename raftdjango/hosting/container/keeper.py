"""Watch the bucket, and claim it or restore from it, in a process that exits once it has a claim.

The supervising process would otherwise keep a bucket's libraries in memory for as long as it runs.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from raftdjango.exceptions import ReplicationError
from raftdjango.formats.archive import markers
from raftdjango.hosting.container import bucket
from raftdjango.hosting.container.decision import Action, Bucket, decide
from raftdjango.hosting.container.gate import gather_facts
from raftdjango.node.status.summary import join_names
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.status import Unreachable
from raftdjango.utils.advice import CONTAINER
from raftdjango.utils.files.locations import LocationError

if TYPE_CHECKING:
    from raftdjango.hosting.container.machine import Machine

TICK_S = 0.5
POLL_INTERVAL_S = 10.0
RESTORE_RETRY_S = 60.0
WAITING = (
    "This node has no data, and is waiting for the others. It forms a new cluster only if all of "
    "them are running and are empty too."
)


class Keeper:
    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._fingerprint: str | None = None
        self._changed_at = 0.0
        self._has_restore_failed = False

    def run(self) -> None:
        """Return when this machine has claimed the locations."""
        machine = self._machine
        while not machine.files.is_claimed:
            had_site = machine.has_site()
            delay_s = self.look()
            deadline = machine.monotonic() + delay_s
            while machine.monotonic() < deadline and machine.has_site() == had_site:
                machine.sleep(TICK_S)

    def look(self) -> float:
        """Act on the current state of the locations, and return the time until the next look."""
        machine = self._machine
        cluster = machine.cluster()
        try:
            machine.catch_up()  # An empty machine may be about to get the data of the others.
            return self._act(self._watch(bucket.read(machine)))
        except Unreachable:
            return TICK_S  # The raftnode is starting, or logs why it cannot.
        except ReplicationError as error:
            self._fingerprint = None
            text = self._explain_waiting(error)
            if machine.cluster() == cluster:  # Otherwise, this node has joined in the meantime.
                machine.publish(Bucket(has_site=False, error=text))
            return TICK_S
        except (LocationError, OperationAborted) as error:
            # The other site may be unable to refresh its marker for the same reason.
            self._fingerprint = None
            text = f"The locations for the archive and the backups cannot be used. {error}"
            machine.publish(Bucket(has_site=machine.has_site(), error=text))
            return POLL_INTERVAL_S

    def _explain_waiting(self, error: ReplicationError) -> str:
        survivors = self._machine.find_lone_survivors()
        if not survivors:
            return f"{WAITING} {error}"
        return (
            "This node has no data, and cannot join its cluster, because too few nodes are running "
            f"with their data: only {join_names(survivors)}. Start any other node that still has "
            "its volume. If all other volumes are permanently lost, "
            f"{CONTAINER.instruction('recover', node=survivors[0])}. This node then joins by "
            "itself."
        )

    def _watch(self, found: Bucket) -> Bucket:
        """Note whether the other cluster's markers have ever changed, and measure their silence.

        The first fingerprint is on the volume, because a preview may restart while production is
        down.
        """
        now = self._machine.monotonic()
        if found.fingerprint != self._fingerprint:
            self._fingerprint = found.fingerprint
            self._changed_at = now
        # This cluster's own takeover changes the fingerprint too, but leaves no other owner.
        is_watching = bool(found.owner) and not found.has_site
        was_alive = (
            is_watching
            and self._machine.files.remember_first(found.fingerprint) != found.fingerprint
        )
        return replace(
            found,
            was_alive=was_alive,
            is_silent=now - self._changed_at >= markers.WATCH_S,
            has_restore_failed=self._has_restore_failed and not was_alive,
        )

    def _act(self, found: Bucket) -> float:
        machine = self._machine
        action = decide(gather_facts(machine, found)).action
        machine.publish(found)
        if action is Action.CLAIM and bucket.claim(machine, found):
            machine.publish(None)
            return 0
        if action is Action.YIELD:
            machine.files.supersede(found.shared_until_ms)
        elif action is Action.RESTORE and machine.is_first_node:
            return self._restore()
        return POLL_INTERVAL_S

    def _restore(self) -> float:
        machine = self._machine
        machine.log(
            "The site's previous cluster is gone. Restoring the latest data from the archive."
        )
        if machine.restore():
            return 0
        self._has_restore_failed = True
        # If the previous cluster has returned, the restore has given up, and that is no failure.
        machine.publish(self._watch(bucket.read(machine)))
        return RESTORE_RETRY_S
