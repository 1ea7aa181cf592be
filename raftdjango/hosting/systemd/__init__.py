"""`raftctl systemd`: generate a project's systemd units and an environment file for each node.

project.py            determines the project's services, directories and environment variables
celery_needs.py       finds the Celery app, and the tasks that no unit would send or run
commands.py           resolves the command lines of jobs and processes
static_inputs.py      computes a digest of the inputs of `collectstatic`
units.py              renders the units and the environment files, and writes all files
proxy_units.py        renders the files of the proxy and of the web server's socket
"""
