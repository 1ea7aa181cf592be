"""Reach a deployed site from the developer's computer, for the commands in `raftdjango.cli`.

These modules use the SSH connections of `deploy/`, and leave the real work to the installed
release. Anything that stops services or replaces data takes the deploy lock.

session.py        logs in to the machines that are up, and chooses one for a command
relay.py          runs `raftctl` on a machine, with its output and questions on this computer
manage.py         runs any management command on a machine
private_files.py  chooses the default location of saved secrets and backups
saved_secrets.py  saves the site's secrets, and offers to do so after a deploy
operating.py      locks the machines, finds out which of them the site can spare, and starts them
repairing.py      stops a machine's services for a command such as `recover`
site_services.py  pauses, stops and starts the services of several machines
restoring.py      restores a site from the developer's computer
restore_steps.py  the steps that an import and a restore share
restore_fit.py    migrates after a restore, or advises a rollback
importing.py      uploads a backup for an import
import_files.py   finds and checks the files of that backup
secret_key.py     asks before an import without the data's `SECRET_KEY`
"""
