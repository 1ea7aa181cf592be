"""Set up an existing Django project: `python -m raftdjango init`."""
