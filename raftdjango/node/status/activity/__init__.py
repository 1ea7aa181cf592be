"""Counts what the writes of a group do, for the admin's plots and for the metrics.

* `meter.py` measures the writes and locks of this machine's workers.
* `exchange.py` sends these figures to all members, about once a second.
* `last_hour.py` adds up those of all machines, in bounded memory.
"""
