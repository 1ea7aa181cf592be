"""Keep paused workers from starting on a half-restored site.

A restore replaces the databases one at a time, and continues if the operator's connection is lost.
From its first change on, the helper process of `pausing.py` therefore needs the restore's outcome.
Normally the operator's computer reports it. Otherwise, the helper asks the machine's own databases
(see `ops/restore/outcome.py`).

An incomplete restore leaves the workers stopped. Their units are recorded, because the next restore
would otherwise assume that the operator has stopped them.
"""

from __future__ import annotations

import json
import shlex
from typing import TYPE_CHECKING

from . import commands, pausing

if TYPE_CHECKING:
    from .site import Site

RESTORED = "restored"
UNCHANGED = "unchanged"
INCOMPLETE = "incomplete"
UNATTENDED_WAIT_S = 600
"""This is less than the time for which the next command waits for the deploy lock."""


def require_outcome(site: Site, versions: dict[str, int]) -> None:
    """Make this machine find out the outcome by itself, unless `set_outcome()` is called."""
    command = shlex.join([str(site.manage_script), *_arguments(versions, UNATTENDED_WAIT_S)])
    actions = _actions(site)
    pausing.run_before_resuming(
        # Without the lock, the workers could start in the middle of the next restore or deploy.
        f"exec 9>>{shlex.quote(str(site.lock_file))}; flock 9; case $({command} | tail -n 1) in "
        f"{RESTORED}) systemctl try-restart {site.web_unit}; {actions[RESTORED]};; "
        f"{UNCHANGED}) {actions[UNCHANGED]};; *) {actions[INCOMPLETE]};; esac"
    )


def find_outcome(site: Site, versions: dict[str, int], wait_s: int) -> str:
    """Return the outcome according to this machine's databases."""
    result = commands.manage(site, _arguments(versions, wait_s))
    last_line = result["stdout"].strip().rpartition("\n")[2]
    return last_line if last_line in {RESTORED, UNCHANGED} else INCOMPLETE


def set_outcome(site: Site, outcome: str) -> None:
    """Decide which units `pausing.resume_workers()` starts."""
    pausing.run_before_resuming(_actions(site)[outcome])


def _arguments(versions: dict[str, int], wait_s: int) -> list[str]:
    options = ["--skip-checks", "--timeout=30", f"--wait={wait_s}"]
    return ["raftctl", "await-restore", json.dumps(versions), *options]


def _actions(site: Site) -> dict[str, str]:
    held = shlex.quote(str(site.held_units_file))
    return {
        RESTORED: f'set -- "$@" $(cat {held}); rm -f {held}',
        UNCHANGED: ":",
        INCOMPLETE: f'echo "$@" >> {held}; exit',
    }
