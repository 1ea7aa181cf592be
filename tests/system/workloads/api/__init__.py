"""Clients that speak only HTTP use an ordinary REST API, on machines that differ in speed.

* `project` is the site. Apart from its instrumentation, it knows nothing about replication.
* `site.py` runs the cluster and the web servers, and makes the machines differ.
* `client.py` sends each request to a random server, and records it as a read or a write of a key.
* `flows.py` has the sequences of requests.
* `judge.py` checks that each key's history is linearizable, and that no update was lost.
* `runner.py` runs the flows during faults, and `command.py` is its command line.
"""
