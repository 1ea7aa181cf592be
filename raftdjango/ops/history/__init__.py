"""Lists and finds past changes. It reads only the archive's entries, and replays nothing.

* `changes.py` defines a change and its id.
* `window.py` chooses a database's timeline, and finds the entries of a period.
* `commits.py` reads the applied commits, and notes the gaps between them.
* `writes.py` tells what a commit has written, and `statements.py` does so for raw SQL.
* `counting.py` turns those writes into their net effect on each table.
* `collecting.py` assembles commits into changes, and marks the changes that have been undone.
* `finding.py` finds one change by its id.
* `listing.py` selects the changes of a period, with the help of `ranking.py`.
* `tables.py` defines the tables that are never undone.
* `naming.py` describes changes in the user's terms.
* `missing_archive.py` tells a site without an archive how to get one.
"""
