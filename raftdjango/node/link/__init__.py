"""The links between nodes, which are signed and run over HTTP.

Members send each other messages in batches, without waiting for an answer:

* `transport.py` keeps a link to each member, and `roster.py` decides who may take part.
* `lanes.py` queues the messages for one peer, and keeps the connections to it open.
* `stream.py` sends frames over one such connection, and `batches.py` encodes them.
* `peers.py` keeps what each member has last reported.

A node or a command that needs an answer makes a call: `calls.py` has the calls, and `remote.py`
makes them. Below both, `client.py` makes HTTP requests, `signing.py` signs and verifies them,
`lookup.py` resolves host names, and `http/` is the server.
"""
