"""Declares the name of every file and subdirectory in `DATA_DIR`.

The assignments below are the picture of the directory: first its top level, then the subdirectory
that each Raft group has, and then the subdirectories of a group. Each comment says what the file
is for, and which module of `raftdjango` defines its contents. In a name, `{}` stands for a part
that varies: fill it in with `format()`, or use `format("*")` to get a glob pattern.

Existing installations have these files, so a name must never change. Not listed are the temporary
files that accompany a listed file: SQLite's `-wal`, `-shm` and `-journal`, and the `.new` file of
`write_atomically()`. The databases themselves are wherever `DATABASES` puts them.
"""

import sys

# -- DATA_DIR/ ------------------------------------------------------------------------------------

LOCK = "lock"  # Locked while a raftnode runs: data_dir/lock.py
EXIT_REASON = "ended"  # Why the last raftnode failed: data_dir/lock.py
ON_DEMAND = "on-demand"  # Locked while an on-demand raftnode runs: data_dir/on_demand_files.py
CLAIM = "claim"  # Locked to make the on-demand raftnode exit: data_dir/on_demand_files.py
ON_DEMAND_LOG = "raftnode.log"  # The output of the on-demand raftnode: client/starter.py
KNOWN_ADDRESSES = "whereabouts.json"  # The last known addresses, used to detect a cloned disk
CLONE_MARKER = "copy"  # Keeps a cloned disk, or an unfinished `raftctl clone`, from starting

# A group's name begins with a letter or a digit, so it cannot clash with the next three names.
REPLICA_MARKER = "_replica"  # The directory belongs to a replica: data_dir/replica_marker.py
CLONE_WORK_DIR = "_cloning"  # The databases that `raftctl clone` is preparing
BEFORE_CLONE_DIR = "_before-clone-{}"  # The files that `raftctl clone` replaced, by time

# These are named after a group, and are siblings of the group's directory.
ADOPT_WORK_FILE = "{}.adopting"  # The database that `raftctl adopt` is preparing
NEW_GROUP_DIR = "{}.new"  # The group directory that a recovery is preparing
FORMER_GROUP_DIR = "{}.before-{}"  # The directory that a recovery replaced, by new cluster id

# -- DATA_DIR/<group>/ ----------------------------------------------------------------------------

SOCKET = "node.sock"  # The Unix socket for application processes: node/app_socket/server.py

# Membership. A replica has no identity and no peers.
IDENTITY = "identity.json"  # The node id, incarnation and cluster id: data_dir/identity.py
PEERS = "peers.json"  # The peers seen while the cluster formed: node/link/roster.py
SUCCESSOR_DIR = "successor"  # The new identity of a member that has lost its log
FORMER_CLUSTERS = "former-clusters"  # The clusters that a replica left: node/replica/clusters.py

# The Raft log. A replica has none.
LOG_DIR = "log"  # The entries and the hard state: raftcore.storage
FIRST_CORRUPT_LOG_DIR = "log.damaged-1"  # The first corrupt log, kept for the operator
LATEST_CORRUPT_LOG_DIR = "log.damaged-2"  # The latest corrupt log, if there were several
PROGRESS = "progress"  # The synced log position and the applied index: node/raft/watermarks.py
ENTRIES_LOST = "entries-lost"  # The log is missing acknowledged entries: node/raft/watermarks.py
TERMS = "terms"  # The index at which each committed term began
APPLYING = "applying"  # Counts crashes while applying an entry: node/raft/stuck/crashes.py
REJECTIONS = "rejected.json"  # The state of `raftctl reject`: node/raft/stuck/record.py

# The state of the database.
DATABASE_MARKER = "database-path"  # The file that held the data: data_dir/database_marker.py
STOP_INDEX = "shown"  # The applied index at the last clean stop: node/startup_checks.py
INDEX_VERSIONS = "indexes-built-with.json"  # Software versions: node/database/stale_indexes.py
CORRUPTION_REPORT = "damage-reported"  # Requests an integrity check: data_dir/corruption_report.py
DIVERGENCE_MARKER = "doubt.json"  # The data may have diverged: data_dir/divergence_marker.py

# Snapshots in transit: node/database/snapshots.py and node/database/installing.py
SNAPSHOTS = "copy.*"  # A glob pattern for the next four names
SNAPSHOT_FOR_MEMBERS = "copy.made"  # Being sent to other members
SNAPSHOT_FOR_REPLICAS = "copy.for-replicas"  # Being sent to replicas
PARTIAL_SNAPSHOT = "copy.{}.part"  # Being downloaded, by SHA-256
RECEIVED_SNAPSHOT = "copy.taken"  # Downloaded, and waiting to be installed

# Restores, continuous archiving and the audit trail.
UPLOADS_DIR = "given"  # The database files for pending restores
UNDO_BACKUP = "before-restore-{}.sqlite3"  # The backup taken before a restore, by time
ARCHIVE_DIR = "archive"  # The base backups that have yet to be archived
FEED = "feed.sqlite3"  # The results and times of applied entries: node/archiving/entry_metadata.py
AUDIT_TRAIL = "audit_trail"  # The recorded events: node/status/audit_trail/files.py
AUDIT_NOTE = "audit-{}.note"  # An event from `raftctl` that has yet to be recorded, by key

# -- DATA_DIR/<group>/log/ ------------------------------------------------------------------------

# `raftcore.storage` chooses the names in this directory. raftdjango relies on two of them.
LOG_LOCK = "lock"  # Locked while the log is open
LOG_SEGMENTS = "*.wal"  # A glob pattern for the segment files

# -- DATA_DIR/<group>/given/: node/database/uploads.py --------------------------------------------

RESTORE_LOCK = "lock"  # Locked while a restore runs on this machine
PREPARED_RESTORE = "prepared"  # The file that the restore is preparing
PARTIAL_UPLOAD = "{}.part"  # A file that is being received, by SHA-256
UPLOAD = "{}.{}.sqlite3"  # A complete file, by SHA-256 and expiry time

# -- DATA_DIR/<group>/archive/: node/archiving/base_backups.py -------------------------------------------

BASE_BACKUP = "copy"  # The base backup that is being archived
RESTORED_BASE = "{}.restored"  # The database as a restore left it, by log index

# -- Limits ---------------------------------------------------------------------------------------

SOCKET_PATH_BYTES_MAX = 107 if sys.platform.startswith("linux") else 103
"""The longest path that the kernel accepts for a Unix socket. It limits the path of `DATA_DIR`."""
