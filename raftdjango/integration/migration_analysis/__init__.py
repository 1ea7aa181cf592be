"""Decide which migrations running code tolerates, for `raftdjango deploy` and `check --deploy`.

Only a release that has a migration's file can analyze that migration. A deploy therefore sends this
package to the Python of a retained release, which may have any supported version of raftdjango.
The package gets another name there, so its modules use relative imports. Apart from Django, they
may import only the parts of raftdjango that `OLDEST_SUPPORTED` has under the same name.

reports.py        the results, as JSON; does not import Django
tolerance.py      the rules for each operation; start reading here
history.py        Django's migration graph for a given list of applied migrations
steps.py          applies the rules to a sequence of migrations
pending.py        the migrations that `migrate` would apply
gaps.py           the model changes that have no migration, and that make queries fail
separation.py     the columns after migrations that change the models and the tables separately
extra.py          the applied migrations that other code is missing, and which of them to reverse
losses.py         the data that a reversal would destroy, although the other code uses it
databases.py      reads the applied migrations and the columns
schema.py         the tables and columns that models use
"""
