"""`raftctl restore`: replaces the cluster's data, or brings deleted rows back.

A restore has three stages. The subcommand in `ops/subcommands/restoring.py` runs them in this order,
and asks for confirmation between the second and the third:

    request.py          what the operator asked for
    plan.py             runs the checks and prepares the new files, without changing any data
    execution.py        carries out the plan

The stages print nothing. They report their progress to a listener, which `listener.py` defines.

Where the data comes from (`backup --as-of`, `clone` and `history` use these modules too):

    source.py           provides one SQLite file per database: local, downloaded or replayed
    resolver.py         decides which timeline of the archive is read; it has the decision tables
    sites.py            groups the archive's timelines into sites
    local_cluster.py    finds the timeline that this machine's cluster writes
    moments.py          finds the log entry that `--as-of` means within the chosen timelines
    nightly_files.py    chooses among the files of the nightly backup

What the plan checks and shows:

    database_mark.py    rejects the backup of another database
    shard_files.py      keeps shard keys consistent with the shards
    empty_machine.py    decides whether this machine may start a new cluster
    preview.py          counts the rows that change
    tasks.py            works out what happens to Celery's tasks

What the execution uses:

    pending.py          uploads a file to the members and commits the entry that installs it
    undo.py             makes sure that the restore can be undone

`rehearsal.py` is the nightly test of a restore. `ops/missing_rows/` finds and writes the rows for
`--missing-rows`.
"""
