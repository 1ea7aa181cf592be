"""Operate a deployed site from the developer's computer.

These commands use the SSH connections of `deploy/`, and leave the real work to the management
commands of the installed release. The commands that stop services or replace data take the
deploy lock.

session.py      logs in to the machines that are up, and chooses one for a command
relay.py        runs `raftctl` on a machine, with its output and questions on this computer
private_files.py  chooses the default location of saved secrets and backups
secrets_offer.py  offers to save the secrets after a deploy that has created or changed them
status.py       status and releases
logs.py         logs
manage.py       manage
listings.py     history and backups
downloads.py    backup and secrets
importing.py    import
secret_key.py   asks before an import without the data's `SECRET_KEY`
restoring.py    restore
restore_steps.py  the steps that an import and a restore share
operating.py    stop, start and restart
repairing.py    the low-level commands that need a machine's services to be stopped
restore_fit.py  migrates after a restore, or advises a rollback
site_services.py  pauses, stops and starts the services of several machines
"""
