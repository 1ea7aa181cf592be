"""Declares the name of every file and subdirectory in `DATA_DIR`.

The constants are grouped by directory: first the top level, then the subdirectory of each Raft
group, and then the subdirectories within a group. Each comment describes the file's purpose and,
where applicable, the `raftdjango` module that defines its contents. In a name, `{}` is a
placeholder. Fill it in with `format()`, or use `format("*")` to get a glob pattern.

These names must never change, because existing installations contain the files. Temporary files
that accompany a listed file are omitted: SQLite's `-wal`, `-shm` and `-journal` files, and the
`.new` file that `write_atomically()` creates. So are the scratch directories and uploads that
`utils/files/scratch.py` names. The locations of the databases themselves are set in `DATABASES`.
"""

# -- DATA_DIR/ ------------------------------------------------------------------------------------

# Locked while a raftnode is running. See data_dir/lock.py.
LOCK = "lock"
# Contains the reason why the last raftnode failed. See data_dir/lock.py.
EXIT_REASON = "ended"
# Locked while an on-demand raftnode is running. See data_dir/on_demand_files.py.
ON_DEMAND = "on-demand"
# Locking this file makes the on-demand raftnode exit. See data_dir/on_demand_files.py.
CLAIM = "claim"
# Receives the output of the on-demand raftnode. See backends/node_client/starter.py.
ON_DEMAND_LOG = "raftnode.log"
# Stores the last known member addresses, which are used to detect a cloned disk.
KNOWN_ADDRESSES = "whereabouts.json"
# Prevents the raftnode from starting on a cloned disk or after an interrupted `raftctl clone`.
CLONE_MARKER = "copy"

# The following names begin with an underscore so that they cannot clash with a group name, which
# must begin with a letter or a digit.

# Locked by each process that uses the on-demand raftnode. See data_dir/on_demand_users.py.
ON_DEMAND_USERS = "_users"
# Touched regularly by an alert service that sends email. See data_dir/email_markers.py.
ALERT_SERVICE = "_alert-service"
# Touched when an application process emails ADMINS about an outage. See the same module.
OUTAGE_EMAIL = "_outage-email"
# Stores the result of an action in the admin. The placeholder identifies the submitted form. See
# admin/submissions.py.
ADMIN_ACTION = "_admin-action-{}"
# Accompanies `EXIT_REASON` if the cluster has removed this node. See data_dir/lock.py.
REMOVED = "_removed"
# Marks the directory as belonging to a replica. See data_dir/replica_marker.py.
REPLICA_MARKER = "_replica"
# Records whether unencrypted peers are still admitted. See data_dir/plain_peers.py.
PLAIN_PEERS = "_plain-peers"
# Holds the databases that `raftctl clone` is preparing.
CLONE_WORK_DIR = "_cloning"
# Holds the files that `raftctl clone` replaced. The placeholder is a timestamp.
BEFORE_CLONE_DIR = "_before-clone-{}"
# Exists until `raftctl set-aside` has moved all files. See data_dir/set_aside_marker.py.
SET_ASIDE_MARKER = "_setting-aside"
# Holds the files that `raftctl set-aside` moved. The placeholder is a timestamp.
SET_ASIDE_DIR = "_set-aside-{}"
# Locked by the container that runs the raftnode. See hosting/container/container.py.
CONTAINER_LOCK = "_container-lock"
# Locked by a container that serves visitors while another container runs the raftnode.
GUEST_LOCK = "_guest-lock"
# Replaces /tmp in a container whose root file system is read-only.
CONTAINER_TEMPORARY_DIR = "_tmp"
# Lets a container write to the archive. The placeholder identifies the locations.
ARCHIVE_CLAIM = "_claimed-{}"
# Replaces the claim when another cluster has taken over the archive. It stops the site. Its content
# is the Unix time of the last write that both have, in milliseconds, if that is known.
SUPERSEDED = "_superseded"
# Stores the Unix time at which the cluster's marker last changed. See node/archiving/claim.py.
MARKED_AT = "_marked-at"
# Lists the timelines with missing writes despite which a container has served.
SERVED_WITHOUT = "_served-without"
# Stores the name of the claim, and the fingerprint of the markers that an empty container has first
# seen in another cluster's bucket. See hosting/container/keeper.py.
FIRST_SEEN = "_first-seen"
# Exists from `raftdjango stop` in a container until `raftdjango start`.
STOPPED = "_stopped"
# Exists until a container knows the outcome of a restore. See hosting/container/pause.py.
RESTORING = "_restoring"
# Stores a job's last due time that a container has handled, and its schedule. The placeholder is
# the job's name.
JOB_STAMP = "_job-{}.due"
# Lists the archived writes that a database is missing. The placeholder is the group name. A
# recovery must not replace this file. See node/archiving/missing_writes.py.
MISSING_WRITES = "_missing-writes-{}.json"

# In the next three names, the first placeholder is the group name.

# The database that `raftctl adopt` is preparing.
ADOPT_WORK_FILE = "{}.adopting"
# The new group directory that is being prepared during a recovery.
NEW_GROUP_DIR = "{}.new"
# The group directory that a recovery replaced. The second placeholder is the new cluster id.
FORMER_GROUP_DIR = "{}.before-{}"

# -- DATA_DIR/<group>/ ----------------------------------------------------------------------------

# The Unix socket that application processes connect to. See node/app_socket/server.py.
SOCKET = "node.sock"

# Membership files. Replicas do not have an identity file or a peers file.

# Stores the node id, incarnation and cluster id. See data_dir/identity.py.
IDENTITY = "identity.json"
# Lists the peers that were seen while the cluster was forming. See node/link/roster.py.
PEERS = "peers.json"
# Holds the new identity of a member that is rejoining after losing its log.
SUCCESSOR_DIR = "successor"
# Lists the clusters that a replica previously followed. See node/replica/follower.py.
FORMER_CLUSTERS = "former-clusters"

# Raft log files. Replicas do not have a Raft log.

# Holds the log entries and Raft's hard state. See raftcore.storage.
LOG_DIR = "log"
# The first log that was found to be corrupt. It is kept for the operator to inspect.
FIRST_CORRUPT_LOG_DIR = "log.damaged-1"
# The most recent corrupt log, if the log has been found corrupt more than once.
LATEST_CORRUPT_LOG_DIR = "log.damaged-2"
# Stores the synced log position and the applied index. See node/raft/watermarks.py.
PROGRESS = "progress"
# Indicates that acknowledged entries are missing from the log. See node/raft/watermarks.py.
ENTRIES_LOST = "entries-lost"
# Stores the log index at which each committed term began.
TERMS = "terms"
# Counts the crashes that occurred while applying an entry. See node/raft/stuck/rejection.py.
APPLYING = "applying"
# Stores the state of `raftctl reject`. See node/raft/stuck/record.py.
REJECTIONS = "rejected.json"
# Stores which entries expire next, and when. See node/expiry/schedule.py.
EXPIRY = "expiry.json"

# Files that describe the state of the database.

# Stores the path of the database file that last held the data. See data_dir/database_marker.py.
DATABASE_MARKER = "database-path"
# Stores the applied index at the last clean shutdown. See node/startup_checks.py.
STOP_INDEX = "shown"
# Stores the boot id while the database may have unsynced commits. See data_dir/boot_marker.py.
BOOT_MARKER = "boot"
# Exists from a failed sync until the repair has been checked. See node/applier/database_files.py.
SYNC_FAILED = "sync-failed"
# Exists once release 0.9 or later has emptied SQLite's log. See node/database/invalid_wal.py.
WAL_EMPTIED = "wal-emptied"
# Exists while the raftnode waits for readers to end. See data_dir/drain_request.py.
DRAIN_REQUEST = "drain-readers"
# Stores the software versions that built the indexes. See node/database/stale_indexes.py.
INDEX_VERSIONS = "indexes-built-with.json"
# Requests an integrity check of the database. See data_dir/corruption_report.py.
CORRUPTION_REPORT = "damage-reported"
# Records that the database has diverged or may have diverged. See data_dir/divergence_marker.py.
DIVERGENCE_MARKER = "doubt.json"

# Snapshots that are being transferred. See node/database/snapshots.py and
# node/database/installing.py.

# Glob pattern that matches all of the snapshot files below.
SNAPSHOTS = "copy.*"
# The snapshot that is being sent to other members.
SNAPSHOT_FOR_MEMBERS = "copy.made"
# The snapshot that is being sent to replicas.
SNAPSHOT_FOR_REPLICAS = "copy.for-replicas"
# A partially downloaded snapshot. The placeholder is its SHA-256 digest.
PARTIAL_SNAPSHOT = "copy.{}.part"
# A fully downloaded snapshot that is waiting to be installed.
RECEIVED_SNAPSHOT = "copy.taken"

# Files for restores, continuous archiving and the audit trail.

# Holds the database files that were uploaded for pending restores.
UPLOADS_DIR = "given"
# The backup that is taken before a restore. The placeholder is a timestamp. See
# data_dir/undo_backups.py.
UNDO_BACKUP = "before-restore-{}.sqlite3"
# Holds the base backups that have not been archived yet.
ARCHIVE_DIR = "archive"
# Stores the results and times of applied entries. See node/archiving/feed.py.
FEED = "feed.sqlite3"
# Stores the events of the audit trail. See node/status/audit_trail/files.py.
AUDIT_TRAIL = "audit_trail"
# An event from `raftctl` that is not in the audit trail yet. The placeholder is the event's key.
AUDIT_NOTE = "audit-{}.note"
# Stores the results of the alert service's checks. See node/status/site_checks.py.
CHECKS = "checks.json"

# -- DATA_DIR/<group>/log/ ------------------------------------------------------------------------

# The names in this directory are defined by `raftcore.storage`. raftdjango relies on these two.

# Locked while the log is open.
LOG_LOCK = "lock"
# Glob pattern that matches the log's segment files.
LOG_SEGMENTS = "*.wal"

# -- DATA_DIR/<group>/given/ (see node/database/uploads.py) ---------------------------------------

# Locked while a restore is running on this machine.
RESTORE_LOCK = "lock"
# The database file that is being prepared for a restore.
PREPARED_RESTORE = "prepared"
# A partially received upload. The placeholder is its SHA-256 digest.
PARTIAL_UPLOAD = "{}.part"
# A complete upload. The placeholders are its SHA-256 digest and its expiry time.
UPLOAD = "{}.{}.sqlite3"

# -- DATA_DIR/<group>/archive/ (see node/archiving/base_backups.py) -------------------------------

# The base backup that is being archived.
BASE_BACKUP = "copy"
# A snapshot of the database immediately after a restore. The placeholder is the log index.
RESTORED_BASE = "{}.restored"
