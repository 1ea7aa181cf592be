"""The part of a cutover that needs the project's code and databases: `manage.py raftcutover`.

`hosting/deploy/cutover.py` describes a cutover as a whole.

loading.py         proves that a release's code loads, and loads its migrations in advance
migrating.py       records a restore point, migrates, and decides which code fits afterwards
records.py         stores the cutovers and the retired releases in the databases
"""
