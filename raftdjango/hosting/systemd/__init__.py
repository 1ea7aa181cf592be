"""`raftctl systemd`: generate a project's systemd units and an environment file for each node.

project.py            determines the project's services, directories and environment variables
celery_app.py         finds the project's Celery app
celery_needs.py       finds the tasks that no unit would send or run
commands.py           resolves the command lines of jobs and processes
static_inputs.py      computes a digest of the inputs of `collectstatic`
files.py              renders the main units and the environment files, and writes all files
proxy_units.py        renders the files of the proxy and of the web server's socket
backup_and_alerts.py  renders the units for backups and alerts
job_units.py          renders the timers and services of jobs
"""
