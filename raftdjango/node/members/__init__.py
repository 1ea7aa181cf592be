"""Cluster membership: forming or joining a cluster, and repairing a member's files.

On a machine that joins the cluster or needs a snapshot:

    bootstrap.py       forms a new cluster, or joins an existing cluster without `--join`
    plans.py           obtains a snapshot (by joining, rejoining or resyncing) and installs it
    fetching.py        sends join requests and snapshot requests to the members
    successor.py       creates a new identity for a member that has lost its log

On the existing members:

    admission.py       defines the rules for admitting or rejecting a machine
    join_requests.py   handles join requests according to those rules
    changes.py         keeps the Raft membership in sync with the members table
    info_exchange.py   exchanges replication progress, addresses and format versions
    versions.py        compares the software versions of the machines
    plain_peers.py     rejects unencrypted peers once all members are able to encrypt
    majority.py        determines from a comparison whether the local database has diverged
    healing.py         requests a snapshot when the local database is corrupt
"""
