"""Let the threads that use an S3 storage share boto's description of the S3 API.

django-storages creates a boto session for each thread, and each session parses about 12 MiB of JSON
for itself. A raftnode has two such threads for each database.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

_descriptions: dict[Any, Any] = {}


def share_api_descriptions(storage: Any) -> None:
    """Adjust an `S3Storage`. Ignore other storages, and versions that work differently."""
    create_session = getattr(storage, "_create_session", None)
    if create_session is None or "_create_session" in vars(storage):
        return

    def create_sharing_session() -> Any:
        session = create_session()
        with suppress(AttributeError):
            session._loader._cache = _descriptions
        return session

    storage._create_session = create_sharing_session
