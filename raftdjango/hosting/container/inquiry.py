"""What the coordinator asks the child process in `starting.py`, and what that process answers."""

from __future__ import annotations

import sys
from dataclasses import dataclass, field

RUN = (sys.executable, "-m", "raftdjango", "run")
OPTION = "--inquiry"
"""The hidden option of `raftdjango run` that selects the child process."""
CLAIM_OPTION = "--claim"
"""The hidden option that selects the process in `keeper.py`."""
STOPPED_OPTION = "--stopped"
"""The hidden option with which the supervisor waits while its services are stopped."""
MARKER_OPTION = "--keep-marker"
"""The hidden option that selects the process that refreshes the marker during that time."""


@dataclass
class Inquiry:
    file: str
    """The file that receives the verdict."""
    follows_restore: bool = False
    """Whether a restore has stopped all containers, and this one has not served since then."""
    failure: str = ""
    """How this container's migrations have failed. Another attempt would retire code again."""


@dataclass
class Verdict:
    release: str = ""
    refusal: str = ""
    """Why the release must not run and what to do about it, or "" if it may run."""
    is_temporary: bool = False
    """Whether the refusal may end although the migrations in the databases stay the same."""
    failure: str = ""
    has_no_fitting_image: bool = False
    """Whether the data has retired every image that has used it, so that a rollback cannot help."""
    web: list[str] = field(default_factory=list)
    request_timeout_s: int = 0
    workers: dict[str, tuple[list[str], str]] = field(default_factory=dict)
    """Each worker's command, and the signal that lets it finish its tasks."""
    can_fork_beat: bool = False
    """Whether `workers` contains a scheduler, and a Celery worker that can fork it."""
    jobs: dict[str, tuple[str, list[str]]] = field(default_factory=dict)
    """Each job's schedule and command."""
    restored_at: float = 0.0
    """A job that fell due before this time may have run, although the data no longer shows that."""
    was_restore_automatic: bool = False
    restored_until_ms: int = 0
    """The time of the last write that an automatic restore has brought back, if that is known."""
    restore_omissions: str = ""
    """What an automatic restore has omitted because a base backup was missing."""
