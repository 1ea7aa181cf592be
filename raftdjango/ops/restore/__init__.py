"""Replaces a site's data, starts a new cluster from it, or restores deleted rows.

Every full restore, import and adoption of a file uses these modules:

    request.py          holds the operator's options as one value
    procedure.py        lists the steps. Start reading there.
    pauses.py           stops the site's processes, in the way that suits the setup
    plan.py             runs the checks and prepares the new files, without changing any data

The steps report to a listener, which `listener.py` defines.

`source.py` provides one SQLite file per database: local, downloaded, or replayed up to the entry
that `ops/timelines/` chooses. The `backup --as-of` subcommand uses it too. `backup_files.py`
chooses those files from a directory of backups. `site_sources.py` gives a database a source of its
own, for a log index or `--undo`.

These modules check and preview the restore during planning:

    empty_machine.py    decides whether this machine may start a new cluster
    preview.py          counts the rows that would change
    uploads.py          finds the rows that would be left without their files
    nearby_uploads.py   fetches those files from the archive or another backup
    releases.py         decides whether the deployed release may run on the restored data
    tasks.py            determines the effect on Celery tasks
    periodic_tasks.py   finds the periodic runs that would be repeated

These modules are used after the confirmation:

    pending.py          uploads a file to the members and commits the entry that installs it
    undo.py             creates the undo point, about which `undo_steps.py` informs the operator
    caches.py           empties the caches that are in other databases
    outcome.py          tells the other machines whether they may resume the site

`rows.py` plans and carries out `--missing-rows`. `rehearsal.py` is the regular test of a restore.
"""
