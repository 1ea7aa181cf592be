"""`manage.py raftonce`: runs a job on one machine, although every machine starts it."""
