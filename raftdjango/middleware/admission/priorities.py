"""Decides which priority a request gets, from its method and its path without the script prefix.

Any visitor can choose a path, and a catch-all route accepts all of them. The text of a path is
therefore never enough for a privilege: the request must also reach raftdjango's own code.
"""

from __future__ import annotations

from raftdjango.backends.sqlite3.modes import SAFE_METHODS
from raftdjango.consistency.cluster_page import is_cluster_page_path
from raftdjango.middleware.admission.lanes import Kind


def kind_of(method: str, path: str) -> Kind:
    """Return the kind of lane in which a request waits."""
    if is_cluster_page_path(path):
        return Kind.OPERATOR
    return Kind.READ if method in SAFE_METHODS else Kind.WRITE
