"""The protocol's rules: functions over a `Node`, each module with its part of the paper.

    Leadership          election, priority, transfer, authority (check quorum, leases)
    Log                 leader (append, replicate, commit), gathering, follower (receive)
    Membership          reconfiguration, witness
    Snapshots           compaction (take), snapshot_sending, snapshot_installing
    Reads               reads

`core` calls them: for messages and timers, and when the driver takes effects.
"""
