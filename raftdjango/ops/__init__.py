"""The operations behind `raftctl`, the admin page and the maintenance tasks.

`verbs/` declares each subcommand once, parses its options and prints its result. The other modules
do the work, and are grouped by subject:

    adoption/        adopt
    backups/         backup, and the replay of the archive
    cron/            raftonce
    health/          status, and the data on the admin page
    history/         history
    missing_rows/    restore --missing-rows
    repair/          verify, resync, reject, vacuum and recover
    restore/         restore, and the choice of a timeline for --as-of
    systemd/         systemd
    text/            times and values as operators type and read them
    certificates.py  raftcerts
    clone.py         clone
    media.py         raftfiles

These modules run in the command's own process, beside this machine's raftnode. They print nothing,
and raise `OperationAborted` with a message for the operator.
"""
