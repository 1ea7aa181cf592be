"""Install Debian packages, also while the machine is installing its own updates."""

from __future__ import annotations

from typing import TYPE_CHECKING

from . import durable
from .system import StepFailed, progress, quote_output, try_run

if TYPE_CHECKING:
    from .site import Site

LOCK_TIMEOUT_S = 600
STILL_LOCKED = 75
SCRIPT = """\
# Ubuntu's needrestart would restart the site's services, on all machines at the same time.
export NEEDRESTART_SUSPEND=1 DEBIAN_FRONTEND=noninteractive LC_ALL=C
deadline=$(($(date +%s) + {timeout_s}))

# apt-get can wait for only some of its locks, and has the same exit status for every error.
# The output is collected, so that a broken connection cannot interrupt the installation.
apt_get() {{
    until output=$(apt-get -qy "$@" 2>&1); do
        case $output in *"Could not get lock"*) ;; *) return 1 ;; esac
        [ "$(date +%s)" -lt "$deadline" ] || {{ echo "$output"; exit {still_locked}; }}
        sleep 2
    done
}}

# apt-get refuses to work after an installation that a power failure has interrupted.
dpkg --configure --pending >/dev/null 2>&1
# One unreachable source makes the update fail, although the others may have the packages.
apt_get update
apt_get install --no-install-recommends --no-remove "$@" || {{ echo "$output"; exit 1; }}
"""
"""This is a shell script, because it also installs Python."""


def install_command(packages: list[str]) -> list[str]:
    """Return the command line that installs the packages."""
    script = SCRIPT.format(timeout_s=LOCK_TIMEOUT_S, still_locked=STILL_LOCKED)
    return ["sh", "-c", script, "sh", *packages]


def describe_failure(packages: list[str], status: int, output: str) -> str:
    """Return the error message for a failure of `install_command()`."""
    if status == STILL_LOCKED:
        advice = "Another program is still using apt. Deploy again when it has finished."
    else:
        advice = "Check the machine's package sources and DEPLOY['PACKAGES'], and deploy again."
    return f"{', '.join(packages)} could not be installed:\n{quote_output(output)}\n{advice}"


def install_packages(site: Site, packages: list[str]) -> None:
    """Install the packages, or raise `StepFailed`."""
    progress(f"Installing {', '.join(packages)}.")
    result = try_run(install_command(packages))
    if result.returncode:
        raise StepFailed(describe_failure(packages, result.returncode, result.stdout))
    durable.sync_file_systems("/etc", "/usr", "/var")
