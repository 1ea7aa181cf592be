"""Statistics about a group's writes, for the charts on the admin page and for the metrics.

* `meter.py` measures the writes and locks of this machine's application processes.
* `exchange.py` sends these measurements to all members about once a second.
* `last_hour.py` aggregates the measurements of all machines, using a bounded amount of memory.
"""
