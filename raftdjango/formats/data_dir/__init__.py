"""The layout of `DATA_DIR`, and the small files that the raftnode shares with other processes.

    layout.py              the name and purpose of every file in the directory; start here
    identity.py            which node, group and cluster a group's directory belongs to
    cluster_id.py          the structure of a cluster id, which records recoveries
    lock.py                allows only one raftnode per data directory
    database_lock.py       allows only one raftnode per database file
    on_demand_files.py     coordinates the processes that start a raftnode on demand
    email_markers.py       records who is emailing ADMINS about outages
    on_demand_users.py     tracks the processes that use an on-demand raftnode
    replica_marker.py      marks the directory as a replica's
    database_marker.py     records which database file last held a group's data
    corruption_report.py   asks the raftnode to check its database for corruption
    divergence_marker.py   records that a database has diverged or may have diverged
    known_addresses.py     records the last known addresses and marks a cloned directory
    set_aside_marker.py    records that `raftctl set-aside` has not finished
    errors.py              the errors raised when the directory cannot be used

Application processes, the raftnode and `raftctl` all use this package, so it must not import
code that is specific to any of them.
"""
