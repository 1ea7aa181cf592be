"""Release compatibility checks, and the error messages for unsupported releases.

The newer side of a connection decides whether two releases are compatible, because only the newer
release knows what has changed between them. A process therefore rejects releases older than
`OLDEST_SUPPORTED` and accepts all later releases. A peer that is too new rejects the connection
itself, and this process reports the peer's error message.

Nodes announce their release in their boot id (see `node/link/signing.py`). An application process
and its raftnode announce their releases in `Hello` and `Welcome`.
"""

from __future__ import annotations

import re

from raftdjango import __version__

OLDEST_SUPPORTED = "0.9"
"""The oldest release that can run alongside this release.

This limit does not apply to stored data, which remains readable regardless of the release that
wrote it.
"""
_UPGRADE_STEPS = ("0.5", "0.7", "0.8", "0.9")
"""The releases that a rolling upgrade from 0.4 cannot skip. The last is `OLDEST_SUPPORTED`."""
UNANNOUNCED = "0.4 or older"
"""The name used in messages for the release of a process that does not announce it."""


def major_minor(release: str) -> tuple[int, int]:
    """Return the major and minor version of a release, or (0, 0) if it cannot be parsed."""
    match = re.match(r"(\d{1,9})\.(\d{1,9})", release)
    return (int(match[1]), int(match[2])) if match else (0, 0)


def is_at_least(release: str, oldest: str) -> bool:
    """Return whether `release` is `oldest` or later. Return False if it cannot be parsed."""
    return major_minor(release) >= major_minor(oldest)


def is_supported(release: str) -> bool:
    """Return whether this release is compatible with a process that runs `release`."""
    return is_at_least(release, OLDEST_SUPPORTED)


def encrypts(release: str) -> bool:
    """Return whether the nodes of a release use TLS even at `http://` addresses."""
    return is_at_least(release, "0.10")


def upgrade_path(release: str) -> list[str]:
    """Return the releases that a cluster must pass through between `release` and this release."""
    return [step for step in _UPGRADE_STEPS if not is_at_least(release, step)]


def describe_mismatch(subject: str, release: str) -> str:
    """Return the sentence that says that `subject` runs an unsupported release."""
    return (
        f"{subject} runs raftdjango {release or UNANNOUNCED}, but raftdjango {__version__} works "
        f"only with {OLDEST_SUPPORTED} or later."
    )


def describe_old_release(subject: str, release: str = "") -> str:
    """Return the error message for a process that runs an unsupported release.

    The message names both releases, so that it makes sense in the logs of either side.
    """
    return (
        f"{describe_mismatch(subject, release)} First upgrade the cluster to {OLDEST_SUPPORTED}, "
        "one release at a time, or stop all raftnodes and application processes and start them "
        "with the same release."
    )


def describe_old_app_release(release: str) -> str:
    """Return the error message for an outdated application process."""
    return (
        f"{describe_old_release('An application process', release)} Restart all application "
        "processes on a machine after upgrading its raftnode."
    )
