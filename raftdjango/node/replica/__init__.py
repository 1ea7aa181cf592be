"""Support for replicas: nodes that receive a database's entries but are not cluster members.

A replica follows a source, which is a member or another replica, and has one stream to its source
for each group. The source sends applied entries over that stream. In the opposite direction, the
requests of the replica's application processes are relayed from source to source until they reach
a member, which handles them in an ordinary session. The replica defers each response until its own
database has applied the entry that the response refers to.

* The source's side runs on both members and replicas. It is implemented in `source.py`,
  `applied.py` and `member.py`.
* The replica's side is implemented, from the outermost layer to the innermost, in `node.py`,
  `life_cycle.py`, `follower.py` and `relay.py`.
"""
