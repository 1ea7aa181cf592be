"""Preconditions for `restore --all` on a machine that has never been part of a cluster."""

from __future__ import annotations

from raftdjango.backends.node_client.local_database import has_project_tables, local_state
from raftdjango.backends.node_client.starter import starter_for
from raftdjango.conf import database_path, get_settings, replicated_aliases
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.identity import cluster_ids
from raftdjango.formats.data_dir.known_addresses import BEING_CLONED, clone_reason
from raftdjango.formats.data_dir.on_demand_files import is_locked
from raftdjango.ops import clone
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.status import Unreachable
from raftdjango.utils.advice import HERE, instruction


def is_empty_machine() -> bool:
    """Return whether this machine may be used to restore the site as a new cluster.

    The machine must be listed in `NODES`. It must also have no data, unless an earlier restore or
    clone was interrupted while it was installing its files.
    """
    settings = get_settings()
    has_data = any(cluster_ids(settings.data_dir).values()) or any(
        _database_has_data(alias) for alias in replicated_aliases()
    )
    is_interrupted = bool(clone_reason(settings.data_dir, BEING_CLONED))
    return settings.node_id in settings.nodes and (is_interrupted or not has_data)


def expects_raftnode(alias: str) -> bool:
    """Return whether this machine's raftnode is running, or would be started on demand."""
    return is_locked(get_settings().data_dir / layout.LOCK) or starter_for(alias) is not None


def _database_has_data(alias: str) -> bool:
    """Return whether the local database contains project tables or belongs to a cluster."""
    path = database_path(alias)
    if has_project_tables(path):
        return True
    state = local_state(path)
    return state is not None and bool(state.cluster_id)


def check_no_running_cluster() -> None:
    """Raise `Unreachable` if the other machines have already formed a cluster."""
    try:
        clone.check_site_is_separate({}, is_first=True)
    except OperationAborted as error:
        raise Unreachable(
            "Nothing was changed, because other machines in NODES have already formed a cluster. "
            f"To join that cluster, {instruction('start', node=HERE)}. If the cluster does not "
            "have the data, run this command again after this machine has joined."
        ) from error
