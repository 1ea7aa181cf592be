"""Name the machines and the retained releases whose raftdjango is older than `OLDEST_SUPPORTED`.

Every command checks a machine before it uses that machine, and a release before it runs that
release's code. The remaining code can therefore rely on the commands and records of a supported
version. The exceptions are the records of unused releases, and the machine's other sites.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango import __version__
from raftdjango.hosting.deploy.remote import installed
from raftdjango.manual import help_command
from raftdjango.ops.errors import OperationAborted
from raftdjango.wire.releases import OLDEST_SUPPORTED, describe_mismatch, is_supported

if TYPE_CHECKING:
    from raftdjango.hosting.deploy.machine import Machine


def check_machine(machine: Machine) -> None:
    """Raise `OperationAborted` if any part of the site runs an unsupported version on a machine."""
    for version in machine.call(installed.find_versions):
        if is_too_old(version):
            raise OperationAborted(
                f"{describe_mismatch('This machine', version)} The site was not changed. First pin "
                f"raftdjango {OLDEST_SUPPORTED} in your project, install it on this computer, and "
                f"deploy to all machines. Then upgrade to {__version__}. For details, see "
                f"'{help_command('guides/upgrades/skipped-releases')}'."
            )


def describe_release(release_id: str, version: str) -> str:
    """Return the sentence that names a retained release whose version is too old."""
    return describe_mismatch(f"Release {release_id}", version)


def is_too_old(version: str) -> bool:
    """Return whether a version is known to be unsupported. An unknown version is empty."""
    return bool(version) and not is_supported(version)
