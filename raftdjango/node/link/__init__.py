"""The transport carries messages between the nodes of a group, signed and in batches.

* `transport.py` keeps a link to each member, and checks all that comes in.
* `links.py` queues the messages for one peer, and keeps the connections to it open.
* `stream.py` sends frames over one such connection.
* `calls.py` makes signed HTTP requests: to open a stream, or as a fallback.
* `lookup.py` resolves a peer's host name.
* `batches.py` encodes messages, and `signing.py` signs and verifies requests.
"""
