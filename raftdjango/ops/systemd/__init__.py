"""`raftctl systemd`: generate a project's systemd units and an environment file for each node.

project.py     determines the project's services, directories and environment variables
celery_app.py  finds the project's Celery app
files.py       renders and writes the files
quoting.py     quotes paths, commands and values according to systemd's rules
"""
