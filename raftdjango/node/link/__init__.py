"""Signed and encrypted communication between nodes over HTTP.

Members send each other batches of messages without waiting for a response:

* `transport.py` maintains a link to each member, and `roster.py` decides which peers to admit.
* `lanes.py` queues the messages for one peer and keeps the connections to that peer open.
* `stream.py` sends frames over a connection, and `batches.py` encodes their contents.
* `peers.py` stores the latest reports from each member.

A node or a management command that needs a response makes a remote procedure call. `calls.py`
defines the calls, and `remote.py` sends them.

Batches and calls share the lower layers: `client.py` makes HTTP requests, `signing.py` signs and
verifies them, `timeouts.py` adapts timeouts to slow machines, and `http/` contains the server.
"""
