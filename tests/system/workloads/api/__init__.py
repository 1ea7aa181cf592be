"""Clients use an ordinary REST API and its background workers, on machines that differ in speed.

* `project` is the site. Apart from its instrumentation, it knows nothing about replication.
* `site.py` runs the cluster, and makes the machines differ.
* `processes.py` runs a machine's web servers and workers, which `mailboxes.py` connects to clients.
* `client.py` sends each request to a random server, and records it as a read or a write of a key.
* `flows.py` has the sequences of requests.
* `watchers.py` has the clients that stay on one machine, even while it is partitioned.
* `judge.py` checks that each key's history is linearizable, and that no update was lost.
* `runner.py` runs the flows during faults, and `command.py` is its command line.
* `rule.py` has scripted cases, in which a reader that does not wait is certain to fail.
"""
