"""A channel layer for Django Channels that sends its messages through a replicated table.

* `layer.py` implements the Channels API, including calls inside a transaction.
* `endpoint.py` connects one process to the table, using the threads in `batching.py`.
* `table.py` contains the queries.
* `inboxes.py` holds a process's undelivered messages and group memberships in memory.
"""

from raftdjango.channels.layer import ChannelLayer

__all__ = ["ChannelLayer"]
