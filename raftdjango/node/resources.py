"""Manages the raftnode's file descriptors.

Identically configured machines would all run out of descriptors while applying the same entry,
so replication offers no protection against a shortage.
"""

from __future__ import annotations

from raftdjango.utils.files.unix import IS_UNIX

if IS_UNIX:  # raftctl also imports this file on Windows, which has no `resource` module.
    import resource

OPEN_FILES_RESERVED = 128
"""Number of file descriptors that are reserved for the log, the database and the peers, and that
application connections must not use.
"""
OPEN_FILES_RESERVED_FROM_HTTP = 64
"""Number of file descriptors that HTTP connections must not use. This reserve is smaller because
peers also connect over HTTP.
"""


def is_descriptor_reserved(descriptor: int, reserved: int = OPEN_FILES_RESERVED) -> bool:
    """Return whether a new connection uses a file descriptor that is reserved for the node.

    The operating system always allocates the lowest free descriptor, so all lower descriptors are
    in use.
    """
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return soft != resource.RLIM_INFINITY and descriptor >= soft - reserved
