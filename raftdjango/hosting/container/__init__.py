"""`raftdjango run`, which makes one container a whole machine.

The container runs what the systemd units run, from the same description of the project. One process
supervises the others, and its threads send the alerts and schedule the backups.

container.py    starts the threads, and stops everything in order; start reading here
process_one.py  does the duties of process 1
user.py         gives up root's privileges
volume.py       makes sure that the data outlives the container
variables.py    rejects variables that are blank or have kept their quotes
files.py        finds the files that an update would delete, and the image's ignored files
supervisor.py   starts, restarts and stops processes
beat.py         starts Celery's scheduler if the worker has not forked it
wakeups.py      lets the main thread sleep until a signal, a thread or a command needs it
linger.py       delays the stop while the majority needs this node
maintenance.py  decides whether a container that serves no visitors passes its health check, which
                `maintenance_server.py` then answers
control.py      lets commands stop and start all services, while the container stays up
jobs.py         decides when the declared jobs are due
coordinator.py  lets the web server and the workers run while the data and the code fit
decision.py     decides whether to serve, wait or restore, without any I/O
gate.py         gathers the facts for that decision
keeper.py       watches the bucket, and claims it or restores from it
bucket.py       finds out whose files the bucket contains, and takes it over
machine.py      does all the I/O of those three modules, so that a simulation can replace it
records.py      stores what the containers of a site tell each other
pause.py        stops the web servers and workers of all containers during a restore
operating.py    `raftdjango stop`, `start` and `restart` in a container, and the stop for a repair
restoring.py    pauses the containers for `raftdjango restore` and `import`

The supervising process must keep the raftnode running even if the project's code is broken, so a
short-lived child process does everything that needs this code:

inquiry.py      defines that process's input and output
starting.py     describes the services, and runs the system checks
migrating.py    migrates, or explains why the release must not run
"""
