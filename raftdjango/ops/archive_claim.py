"""The file that lets a container write to the archive and the backups.

`hosting/container/decision.py` decides when it is created.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Any

from django.conf import settings

from raftdjango.conf import get_settings
from raftdjango.formats.archive.markers import own_domain
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.claim_files import ClaimFiles
from raftdjango.ops.errors import OperationAborted
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from pathlib import Path


def claim_file() -> Path:
    """Return the file whose existence lets this machine write to the configured locations."""
    # An alias of a storage stays the same when its bucket changes.
    keys = ("endpoint_url", "account_name", "azure_container", "bucket_name", "location")
    storages: dict[str, Any] = settings.STORAGES
    words = [own_domain()]
    for location in map(str, (get_settings().archive, get_settings().backups)):
        options = storages.get(location, {}).get("OPTIONS", {})
        words += [location, *(str(options.get(key)) for key in keys)]
    digest = hashlib.sha256("\n".join(words).encode()).hexdigest()[:16]
    return get_settings().data_dir / layout.ARCHIVE_CLAIM.format(digest)


def is_claimed() -> bool:
    return ClaimFiles.beside(claim_file()).is_claimed


def is_missing() -> bool:
    """Return whether this is a container that must not write to its locations."""
    return deploy_settings().container and not is_claimed()


def check_may_back_up() -> None:
    """Raise `OperationAborted` if a backup could become the latest one of another site."""
    if is_missing():
        raise OperationAborted(
            "No backup was made, because the location may belong to another site. To see what "
            f"this container is waiting for, run: {command('status')}"
        )
