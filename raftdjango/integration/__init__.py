"""How raftdjango fits into Django and into the project's other apps.

checks/              the system checks
patches/             the patches of Django and of other libraries
migration_analysis/  decides which migrations running code tolerates
migration_lease.py   lets only one `migrate` run at a time
"""
