"""The operations behind `raftctl`, the admin page and the maintenance tasks.

`verbs/` declares each operation once, and talks with the operator. The other files do the work:

    backup                                      backup.py, backup_storage.py
    restore, adopt                              restore/, which prepares files with adopt.py
    --as-of                                     restore/source.py, times.py, replay.py
    restore --missing-rows                      restore/, missing_rows/
    raftcerts                                   certificates.py
    other verbs                                 the file or folder of that name

They run in a worker process, beside this machine's raftnode; only `recover` and `vacuum` need the
raftnode to be stopped. They print nothing, and raise `CommandRefused` with a message for the
operator.
"""
