"""Everything that the decisions about a container's life read or change.

`bucket.py`, `gate.py` and `keeper.py` do no I/O except through this class, so that a simulation can
replace it (see docs/internals/simulation.md).
"""

from __future__ import annotations

import json
import os
import re
import sqlite3
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING

from django.db import Error

from raftcore.quorum import majority
from raftdjango.backends.node_client import kept_connections
from raftdjango.conf import backed_up_aliases, database_path, get_settings, group_of, main_alias
from raftdjango.consistency import local
from raftdjango.formats.archive import open_archive
from raftdjango.formats.archive.markers import own_domain
from raftdjango.formats.archive.missing_writes import read_findings
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.claim_files import ClaimFiles, wall_clock
from raftdjango.formats.system_tables.schema import read_state
from raftdjango.hosting.container import records
from raftdjango.hosting.container.decision import Bucket
from raftdjango.hosting.container.supervisor import log
from raftdjango.ops import archive_claim, site_locations
from raftdjango.ops.health.container import run_directory
from raftdjango.ops.health.overview import probe_peers
from raftdjango.ops.health.status import Unreachable, get_status
from raftdjango.ops.local_node import node_client
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.privacy import open_private_location

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftdjango.formats.archive.missing_writes import Finding
    from raftdjango.formats.wire.status import Status
    from raftdjango.ops.site_locations import Occupant
    from raftdjango.utils.files.locations import Location

STATUS_TIMEOUT_S = 3.0
RESTORE = ["restore", "latest", "--local", "--hold-tasks", "--yes", "--if-empty"]

ENVIRONMENT_VARIABLE = "RAFTDJANGO_ENVIRONMENT"
"""Names the environment that owns the bucket. A preview would inherit a mere on/off switch."""
PRODUCTION_NAMES = ("production", "prod", "main", "master", "live")
ENVIRONMENT_NAMES = (
    "RAILWAY_ENVIRONMENT_NAME",
    "RAILWAY_ENVIRONMENT",  # Railway's earlier name for the same variable.
    "KAMAL_DESTINATION",
    "PLATFORM_ENVIRONMENT_TYPE",  # Upsun
)
"""The variables in which a platform names every environment, including production."""
PREVIEW_SIGNS = {
    "IS_PULL_REQUEST": r"^true$",  # Render
    "COOLIFY_BRANCH": r"^(pull|merge-requests)/\d+/head$",
    "COOLIFY_CONTAINER_NAME": r"-pr-\d+$",
    "DOKPLOY_DEPLOY_URL": r"^(https?://)?preview-",
    "FLY_APP_NAME": r"(^|-)pr-\d+(-|$)",  # The names that Fly's action for review apps uses.
    "HEROKU_PR_NUMBER": r"^\d+$",
    "PULLPREVIEW_URL": r".",
}
"""The variables whose values have these forms only in the preview of a pull request."""


class Machine:
    def __init__(self) -> None:
        settings = get_settings()
        self.files = ClaimFiles.beside(archive_claim.claim_file())
        self.domain = own_domain()
        self.variables: Mapping[str, str] = os.environ
        self.preview = describe_preview(os.environ) or ""
        self.is_first_node = settings.node_id == min(settings.nodes)
        self.has_archive = bool(settings.archive)
        aliases = sorted(backed_up_aliases(), key=lambda alias: alias != main_alias())
        # Without an archive, no raftnode would ever withdraw an earlier finding.
        groups = map(group_of, aliases) if settings.archive else ()
        self._finding_files = [settings.data_dir / layout.MISSING_WRITES.format(g) for g in groups]
        self._bucket_file = run_directory() / "bucket.json"

    def now(self) -> float:
        return wall_clock()

    def monotonic(self) -> float:
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def log(self, text: str) -> None:
        log(text)

    # -- The volume and the cluster ----------------------------------------------------------------

    def has_site(self) -> bool:
        return records.has_site()

    def cluster(self) -> str:
        with suppress(sqlite3.Error), kept_connections.reading(main_alias()) as database:
            state = read_state(database, any_format_version=True)
            return state.cluster_id.hex() if state and state.cluster_id else ""
        return ""

    def last_modified_at(self) -> float:
        """Return the Unix time at which a raftnode last changed the main database."""
        database = database_path(main_alias())
        times = [0.0]
        for path in (database, database.with_name(f"{database.name}-wal")):
            with suppress(OSError):
                status = path.stat()
                if status.st_size:  # Even a reader creates an empty WAL file.
                    times.append(status.st_mtime)
        return max(times)

    def read_findings(self) -> list[Finding]:
        """Return the archived writes that the raftnode reports as missing."""
        return [finding for file in self._finding_files for finding in read_findings(file)]

    def status(self) -> Status:
        """Return the status of the main database, which is empty without a raftnode."""
        with suppress(Unreachable):
            return get_status(main_alias(), timeout_s=STATUS_TIMEOUT_S)
        return {}

    def restored_at(self) -> float:
        return float(records.read(records.RESTORED).get("", [0])[0])

    def record_automatic_restore(self, restored_at: float, last_write_ms: int) -> None:
        with local():
            records.create_table()
            records.write(records.RESTORED_UNTIL, last_write_ms)
            records.write(records.RESTORED, [restored_at, True])

    def read_origin(self) -> str:
        return str(records.read(records.ORIGIN).get("", ""))

    def record_origin(self, origin: str) -> None:
        # A site without a majority must still start, and the next start tries again.
        with suppress(Error):
            records.write(records.ORIGIN, origin)

    def catch_up(self) -> None:
        """Raise `Unreachable` without a raftnode, and `ReplicationError` without a majority."""
        timeout_s = get_settings().commit_timeout_s
        get_status(main_alias(), timeout_s=timeout_s)
        node_client(main_alias()).refresh(timeout_s=timeout_s)

    def find_lone_survivors(self) -> list[str]:
        """Return the running peers that have the site's data, unless they are a majority."""
        peers = probe_peers(main_alias())
        if any(peer.has_leader for peer in peers.values()):
            return []  # The nodes of a new cluster learn its id one after another.
        names = sorted(name for name, peer in peers.items() if peer.id)
        return names if len(names) < majority(len(get_settings().nodes)) else []

    def restore(self) -> bool:
        """Restore the latest data into the empty cluster, and return whether that has succeeded."""
        return not subprocess.call([sys.executable, "-m", "raftdjango", *RESTORE])  # noqa: S603

    # -- The bucket --------------------------------------------------------------------------------

    def open_archive(self) -> Location:
        return open_private_location(get_settings().archive)

    def last_writes(self) -> dict[str, int]:
        """Return the time of each cluster's last archived entry, in milliseconds."""
        return open_archive(group_of(main_alias())).last_writes()

    def find_occupants(self) -> list[Occupant]:
        return site_locations.find_occupants()

    def publish(self, bucket: Bucket | None) -> None:
        """Tell the container's other processes what the keeper has found."""
        if bucket is None:
            unsynced.remove(self._bucket_file)
        else:
            unsynced.write(self._bucket_file, json.dumps(asdict(bucket)).encode())

    def read_published(self) -> Bucket | None:
        try:
            return Bucket(**json.loads(self._bucket_file.read_bytes()))
        except FileNotFoundError:
            return None


def describe_preview(environment: Mapping[str, str]) -> str | None:
    """Return complete sentences that say why this is a preview, or None if it is not one.

    A preview inherits production's domain and bucket, so the bucket cannot tell the two apart. The
    rule errs toward "preview": a real site that is mistaken for one only waits for the operator to
    restore it, whereas a preview that is mistaken for the real site takes over its bucket.
    """
    # Coolify leaves quotes around some of its values.
    values = {name: value.strip("\"' ") for name, value in environment.items()}
    for variable, pattern in PREVIEW_SIGNS.items():
        if re.search(pattern, values.get(variable, ""), re.IGNORECASE):
            return f"This container is a preview, because {variable} is {values[variable]!r}."
    variable = next(filter(values.get, ENVIRONMENT_NAMES), "")
    name = values.get(variable)
    owner = values.get(ENVIRONMENT_VARIABLE)
    if not name or name.lower() in ([owner.lower()] if owner else PRODUCTION_NAMES):
        return None
    return (
        f"This container is taken for a preview, because {variable} is {name!r}. If the bucket "
        f"belongs to this environment, set {ENVIRONMENT_VARIABLE} to that name."
    )
