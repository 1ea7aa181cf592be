"""What a member does besides running Raft: it forms or joins a cluster, and repairs its files.

On the machine that joins or needs a snapshot:

    bootstrap.py       forms a new cluster, or asks to join without `--join`
    plans.py           the three ways to get a snapshot (join, rejoin, resync), and its installation
    fetching.py        the calls to the members
    successor.py       the new identity of a member that has lost its log

On the members:

    admission.py       the rules for which machines are admitted, and which are turned away
    join_requests.py   answers a request to join by those rules
    changes.py         makes Raft's membership follow the table of members
    facts.py           exchanges progress, addresses and format levels between members
    versions.py        compares the machines' software versions
    majority.py        decides from a comparison whether this database has diverged
    healing.py         requests a snapshot when this database is corrupt
"""
