"""The work behind the commands and the admin page.

`raftdjango.cli` declares each command, parses its options and prints its result. The modules here
are grouped by subject:

    adoption/        adopt
    alerts/          alerts
    api/             the raftnode's HTTP endpoints, including the status and the metrics
    autobackup/      autobackup
    backups/         backup, the checks of backup files, and the replay of the archive
    conversion/      convert
    cron/            jobs and raftonce
    health/          status, and the data on the admin page
    history/         history
    missing_rows/    restore --missing-rows
    packages/        the files that list a project's packages, for init and deploy
    repair/          verify, resync, reject, vacuum and recover
    restore/         restore
    text/            parsing and formatting of times and values
    timelines/       the choice of a timeline and a log entry for --as-of
    undo/            undo
    certificates.py  raftcerts
    clone.py         clone
    media.py         raftfiles

`site_databases.py` tells them which databases hold the cache and the uploaded files, and
`site_locations.py` tells them whether the archive or the backups belong to another site.
`site_record.py` tells them whether the site is production.
`archive_claim.py` keeps a container from writing there until it knows.

Apart from `api/`, these modules run in the command's own process, not in the raftnode. They print
nothing, and report failures by raising `OperationAborted` with a message for the operator.
"""
