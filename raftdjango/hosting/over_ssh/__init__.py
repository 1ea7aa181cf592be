"""Reach a deployed site from the developer's computer, for the commands in `raftdjango.cli`.

These modules use the SSH connections of `deploy/`, and leave the real work to the installed
release. Anything that stops services or replaces data takes the deploy lock.

session.py        logs in to the machines that are up, and chooses one for a command
relay.py          runs `raftctl` or another management command on a machine
private_files.py  chooses the default location of saved secrets and backups
saved_secrets.py  saves the site's secrets, and offers to do so after a deploy
operating.py      pauses, stops and starts the services, and finds out what the site can spare
repairing.py      stops a machine's services for a command such as `recover`
restoring.py      restores a site from the developer's computer
restore_steps.py  the steps that an import and a restore share
downloading.py    has a machine make a backup, and downloads it
importing.py      uploads a backup for an import
import_files.py   finds and checks the files of that backup, and their `SECRET_KEY`
"""
