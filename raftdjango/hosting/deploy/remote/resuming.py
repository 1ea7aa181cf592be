"""Keep visitors and workers away from a half-restored site.

A request that ran during a restore could delete a restored file whose row is about to return, or
save values from the previous data in a restored row. The web server therefore stops too.

A restore replaces the databases one at a time, and continues if the operator's connection is lost.
From its first change on, the helper process of `pausing.py` therefore needs the restore's outcome.
Normally the operator's computer reports it. Otherwise, the helper asks the machine's own databases
(see `ops/restore/outcome.py`).

An incomplete restore leaves the machine in maintenance and the workers stopped. Their units are
recorded, because the next restore would otherwise assume that the operator has stopped them.
"""

from __future__ import annotations

import json
import shlex
from typing import TYPE_CHECKING

from . import commands, durable, holding, pausing, services, visitors
from .site import UNIT_DIRECTORY
from .system import progress

if TYPE_CHECKING:
    from .site import Site

RESTORED = "restored"
UNCHANGED = "unchanged"
INCOMPLETE = "incomplete"
UNATTENDED_WAIT_S = 600
"""This is less than the time for which the next command waits for the deploy lock."""


def hold_visitors(site: Site, finish_s: int) -> None:
    """Stop the web server until `pausing.resume_workers()` or the end of this process."""
    if visitors.is_in_maintenance(site):
        # After a stale hold, a restore that changes nothing would end the maintenance.
        durable.remove(site.holding_file)
    elif pausing.units_to_restart(site, [site.web_unit]):
        progress("Holding requests.")
        set_outcome(site, UNCHANGED)
        durable.write_text(site.restoring_file, _describe_incomplete_restore(site))
        visitors.hold(site)
        # A site without the proxy would otherwise serve visitors after a reboot.
        services.disable([site.web_unit])
    else:
        durable.remove(site.restoring_file)
        return
    visitors.stop_web_server(site, finish_s)


def _describe_incomplete_restore(site: Site) -> str:
    return (
        "This machine has not seen the end of a restore. If other machines are serving visitors, "
        f"run '{site.command('deploy')}' on your computer, which starts this machine with the "
        "current data. Otherwise, the site may be partly restored, so repeat the restore or run "
        "the undo command that it printed."
    )


def require_outcome(site: Site, versions: dict[str, int]) -> None:
    """Make this machine find out the outcome by itself, unless `set_outcome()` is called."""
    command = shlex.join([str(site.manage_script), *_arguments(versions, UNATTENDED_WAIT_S)])
    actions = _actions(site)
    pausing.run_before_resuming(
        # Without the lock, the workers could start in the middle of the next restore or deploy.
        f"exec 9>>{shlex.quote(str(site.lock_file))}; flock 9; case $({command} | tail -n 1) in "
        f"{RESTORED}) {actions[RESTORED]};; "
        f"{UNCHANGED}) {actions[UNCHANGED]};; *) {actions[INCOMPLETE]};; esac"
    )


def find_outcome(site: Site, versions: dict[str, int], wait_s: int) -> str:
    """Return the outcome according to this machine's databases."""
    result = commands.manage(site, _arguments(versions, wait_s))
    last_line = result["stdout"].strip().rpartition("\n")[2]
    return last_line if last_line in {RESTORED, UNCHANGED} else INCOMPLETE


def catch_up(site: Site, versions: dict[str, int], wait_s: int) -> bool:
    """Wait for the data of a restore that has succeeded, and return whether it has arrived."""
    with holding.until_a_peer_serves(site):
        return find_outcome(site, versions, wait_s) == RESTORED


def set_outcome(site: Site, outcome: str) -> None:
    """Decide which units `pausing.resume_workers()` starts."""
    pausing.run_before_resuming(_actions(site)[outcome])


def _arguments(versions: dict[str, int], wait_s: int) -> list[str]:
    options = ["--skip-checks", "--timeout=30", f"--wait={wait_s}"]
    return ["raftctl", "await-restore", json.dumps(versions), *options]


def _actions(site: Site) -> dict[str, str]:
    """Return the shell code for each outcome, which runs before the paused workers start."""
    held = shlex.quote(str(site.held_units_file))
    drain = shlex.quote(str(site.drain_file))
    holding = shlex.quote(str(site.holding_file))
    maintenance = shlex.quote(str(site.maintenance_file))
    restoring = shlex.quote(str(site.restoring_file))
    directories = [site.maintenance_file.parent, UNIT_DIRECTORY / "multi-user.target.wants"]
    admit = (
        f"[ -e {restoring} ] && {{ systemctl restart {site.web_unit}; "
        f"systemctl enable {site.web_unit}; rm -f {drain} {maintenance} {restoring}; }}"
    )
    # Unlike a copy, a link needs no free disk space.
    explain = f"ln -f {restoring} {maintenance}"
    end_hold = f"rm -f {holding}; sync {shlex.join(map(str, directories))}"
    return {
        RESTORED: f'{admit}; {end_hold}; set -- "$@" $(cat {held}); rm -f {held}',
        UNCHANGED: f"[ -e {holding} ] && {admit}; {end_hold}",
        INCOMPLETE: f'{explain}; {end_hold}; echo "$@" >> {held}; exit',
    }
