"""The database backend, which runs transactions on the local file and commits them through Raft.

The path of a statement:

base.py               Django's `DatabaseWrapper`
cursor.py             passes each statement to the transaction, and buffers its result
transaction.py        begins, commits and rolls back; start reading here
routing.py            sends a statement to the executor, or a blind write to the committer
planner.py            chooses between captured rows, a blind write and SQL
executor.py           acquires the locks, replays if necessary, and executes the statement
writes.py             records a write in the journal
local_transaction.py  the SQLite transaction, which is always rolled back
committer.py          turns the journal into a write-set, and retries after a conflict
proposer.py           sends a command to the raftnode, and waits for its outcome

The state of a transaction, and its replay:

transaction_state.py  the phases and transitions, and the rules for threads and signal handlers
history.py            the statements so far, and the results that the application has seen
parameters.py         copies parameters for the history
keys.py               preserves auto-increment primary keys across a yield
replay.py             executes the history again, and compares the results

Locks and consistency:

modes.py              the transaction modes
safe_requests.py      decides whether a GET request takes the write lock first
write_lock.py         requests and releases the write lock and row locks
lock_queue.py         lets one thread ask for the write lock, while the others sleep
lock_hold.py          the phase and time limits of a granted write lock
watchdog.py           the thread that makes an idle or slow lock holder yield
voluntary_yields.py   releases the lock for `yield_lock()`, `authenticate()` and raftdjango's waits
idle/                 finds and reports the line at which a lock holder waits
fences.py             checks before each commit that the caller's named locks are still held
lookups.py            confirms under the write lock that `get_or_create()` still finds nothing
row_locks.py          `select_for_update()`
row_requests.py       splits large requests for row locks, and explains why a request failed
row_lease.py          the thread that renews row locks, and reports their loss
long_readers.py       ends or delays long snapshots while the raftnode waits to empty SQLite's log
consistent_reads.py   delays reads until the local file is recent enough
read_waits.py         delays a read until it sees the writes that came before its code

Ways to replicate a write:

capture/              records changed rows, and rejects SQL that would bypass the journal
blind/                converts writes to operations that only the appliers execute
backfills.py          detects large writes in migrations that can be replicated as SQL
large_changes.py      sends a large UPDATE or DELETE in a transaction without its rows
large_batches.py      does the same for a large `executemany()`
large_inserts.py      sends a large insert in chunks

Errors:

size_checks.py        rejects oversized writes before they exhaust memory
footprint.py          estimates the disk space that applying a migration takes
space_check.py        rejects a migration that does not fit on every member's disk
shard_limits.py       prevents rows of different shards from being confused
conflicts.py          the exceptions for conflicts that this process detects
apply_errors.py       the exceptions for failures that the applier reports

Connections:

replication.py        assembles the components of a connection
django_state.py       the backend's view of Django's autocommit state and `atomic()` blocks
connection.py         a thread-safe `sqlite3` connection that cannot bypass replication
database_file.py      detects a corrupt or replaced file
last_write.py         the values of `last_insert_rowid()` and `changes()`
iterator.py           the cursors for `QuerySet.iterator()`
reuse.py              keeps the SQLite connection open between requests
tracing.py            hides raftdjango's own polling from tracers and query logs
forking.py            closes the connections that a forked child inherits

Django's other extension points:

client.py             `manage.py dbshell`
compiler.py           the SQL compilers
features.py           the feature flags
operations.py         `DatabaseOperations`, and the batches of `bulk_create()`
schema.py             the schema editor
"""

from raftdjango.formats.sql.driver import check_standard_driver

# The `raftdjango` command may have imported `raftdjango.formats.sql` before the project's settings.
check_standard_driver()
