"""Name the machines and the retained releases whose raftdjango is older than `OLDEST_SUPPORTED`.

Every command checks a machine before it uses that machine, and a release before it runs that
release's code. The remaining code can therefore rely on the commands and records of a supported
version. The exceptions are the records of unused releases, and the machine's other sites.

A legacy site, which raftdjango 0.9 still hosted as version 0.5 did, is rejected in the same way.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango import __version__
from raftdjango.formats.wire.releases import describe_mismatch, is_supported, upgrade_path
from raftdjango.formats.wire.status import MemberState
from raftdjango.hosting.deploy.config import CONVERSION_ADVICE
from raftdjango.hosting.deploy.remote import installed
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftdjango.hosting.deploy.cluster import Statuses
    from raftdjango.hosting.deploy.machine import Machine


def check_machine(machine: Machine) -> list[str]:
    """Return the versions that a machine runs. Raise `OperationAborted` if any is unsupported."""
    versions = machine.call(installed.find_versions)
    for version in versions:
        if is_too_old(version):
            raise _rejection("This machine", version)
    if machine.call(installed.runs_legacy_release):
        raise OperationAborted(
            "This machine hosts the site as raftdjango 0.5 did, which is no longer supported. The "
            f"site was not changed. {CONVERSION_ADVICE}"
        )
    return versions


def check_skipped(statuses: Statuses, skipped: Collection[str]) -> None:
    """Raise `OperationAborted` if a skipped machine's raftnode is up, and is too old.

    The deploy would count on that node's vote, although every upgraded node rejects it.
    """
    for status in statuses.values():
        for member in status["members"]:
            if member["id"] in skipped and member["state"] != MemberState.DOWN:
                version = member["versions"].get("raftdjango", "")
                if is_too_old(version):
                    raise _rejection(f"The skipped machine {member['id']}", version)


def _rejection(subject: str, version: str) -> OperationAborted:
    first, *later = *upgrade_path(version), __version__
    return OperationAborted(
        f"{describe_mismatch(subject, version)} The site was not changed. Until you have upgraded "
        f"the site, run this command with raftdjango {first} on your computer. To upgrade, pin "
        f"raftdjango {first} in your project, deploy to all machines, and then do the same with "
        f"{', followed by '.join(later)}. For details, see "
        f"'{help_command('guides/upgrades/skipped-versions')}'."
    )


def describe_release(release_id: str, version: str) -> str:
    """Return the sentence that names a retained release whose version is too old."""
    return describe_mismatch(f"Release {release_id}", version)


def is_too_old(version: str) -> bool:
    """Return whether a version is known to be unsupported. An unknown version is empty."""
    return bool(version) and not is_supported(version)
