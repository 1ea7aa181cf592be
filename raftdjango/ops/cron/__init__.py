"""`manage.py raftonce`: run a job on only one machine, even though every machine schedules it."""
