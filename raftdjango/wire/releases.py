"""Decides which releases may run beside this one, and words the errors for all others.

The newer side of a connection decides, because only it knows what has changed in between. A process
therefore rejects releases before `OLDEST_SUPPORTED` and accepts every later one. If that release is
too new, it rejects this process, which shows the reason that it is given.

Nodes state their release in their boot id (`node/link/signing.py`). An application process and its
raftnode state theirs in `Hello` and `Welcome`.
"""

from __future__ import annotations

import re

from raftdjango import __version__

OLDEST_SUPPORTED = "0.4"
"""The oldest release that may run beside this one. Stored data of all releases stays readable."""
LAST_UNSTATED = "0.4"
"""The last release whose nodes do not state their release when they connect."""
UNNUMBERED = "0.3 or older"
"""The releases that have no version number of their own. They report 0.1.0, or nothing."""


def _series(release: str) -> tuple[int, int]:
    """Return the major and minor version, or zeros if the text does not begin with them."""
    match = re.match(r"(\d{1,9})\.(\d{1,9})", release)
    return (int(match[1]), int(match[2])) if match else (0, 0)


def is_supported(release: str) -> bool:
    """Return whether this release accepts a process that runs the given one."""
    return _series(release) >= _series(OLDEST_SUPPORTED)


def too_old(subject: str, release: str = "") -> str:
    """Return the error for a process with an unsupported release, without a final period.

    The text names both releases, so that it is correct in the log of either side.
    """
    name = release if _series(release) > (0, 1) else UNNUMBERED
    return (
        f"{subject} runs raftdjango {name}, but raftdjango {__version__} works only with "
        f"{OLDEST_SUPPORTED} or later. Upgrade the cluster one release at a time, or stop all "
        "raftnodes and application processes and start them with the same release"
    )


def worker_too_old(release: str) -> str:
    """Return the error for an application process that is too old, without a final period."""
    return (
        f"{too_old('An application process', release)}. Restart all workers of a machine after "
        "upgrading its raftnode"
    )
