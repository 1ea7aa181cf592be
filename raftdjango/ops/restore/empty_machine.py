"""The preconditions of `restore --all` on a machine that has never been in a cluster."""

from __future__ import annotations

from django.utils.translation import gettext

from raftdjango.client.local_database import has_project_tables, local_state
from raftdjango.conf import database_path, get_settings, replicated_aliases
from raftdjango.data_dir.identity import cluster_ids
from raftdjango.data_dir.known_addresses import BEING_CLONED, clone_reason
from raftdjango.ops import clone
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.status import Unreachable


def is_empty_machine() -> bool:
    """Return whether this machine is in `NODES`, and has no data or an interrupted restore."""
    settings = get_settings()
    has_data = any(cluster_ids(settings.data_dir).values()) or any(
        has_project_tables(path) or ((state := local_state(path)) and state.cluster_id)
        for path in map(database_path, replicated_aliases())
    )
    is_interrupted = bool(clone_reason(settings.data_dir, BEING_CLONED))
    return settings.node_id in settings.nodes and (is_interrupted or not has_data)


def check_no_cluster_runs() -> None:
    """Raise `Unreachable` if the other machines have already formed a cluster."""
    try:
        clone.check_is_apart({}, is_first=True)
    except OperationAborted as error:
        raise Unreachable(
            gettext(
                "Nothing was changed, since other machines of NODES have a cluster already. Start "
                "this machine's raftnode, which joins them: manage.py raftnode. If they lack the "
                "data, run this command again then."
            )
        ) from error
