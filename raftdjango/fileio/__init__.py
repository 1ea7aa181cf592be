"""Low-level file handling: durable writes, permissions, free space, transfers and backup locations.

The storage for a project's uploaded files is `raftdjango.storage`.
"""
