"""Heavy work for power cuts and kills: transactions that outgrow the page cache, or fail late.

SQLite writes the pages of such a transaction to its write-ahead log before the commit ("spills"
them), and must take them back if the transaction fails. A mistake there stays invisible until every
process has died and SQLite recovers the log, so small transactions that succeed cannot find it.

* `models.py` and `migrations/` are a Django app, and `scripts.py` has the work that it does.
* `kinds.py` lists each kind of work, with what it must do to the applier and to the tables.
* `spills.py` runs in the raftnodes. It shrinks their page cache, and records the entries that spill.
* `site.py` adds the work and its checks to a `Site`, and `settings.py` has that site's settings.
* `production_settings.py` installs the app for a plain `Cluster`, and changes none of its limits.
"""
