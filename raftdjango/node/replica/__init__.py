"""Replicas: machines that are no members, and follow a member or another replica, their source.

A replica has one stream to its source for each group. Applied entries come down that stream. Its
workers' requests go up, from source to source, until a member's ordinary session answers them. The
replica holds each answer until its own database shows the entry that the answer names.

* The source's side, on members and replicas: `source.py`, with `applied.py` and `member.py`.
* The replica's side, from the outside in: `node.py`, `life_cycle.py`, `follower.py`, `relay.py`.
"""
