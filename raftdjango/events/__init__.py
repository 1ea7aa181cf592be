"""Change data capture: lets any process on any machine follow the committed changes to a model."""

from __future__ import annotations

from raftdjango.events.sources import Change
from raftdjango.events.watching import Watch, awatch, watch

__all__ = ["Change", "Watch", "awatch", "watch"]
