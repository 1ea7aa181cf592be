"""`raftdjango deploy`: install a project on the machines in `NODES` over SSH, without downtime.

A deploy keeps no state on the developer's computer. It asks the machines what they have, and does
whatever is missing. That is why the first installation, an update, a new machine and the completion
of an interrupted deploy are all the same command.

deployment.py     the steps of a deploy, in order; start reading here
request.py        the command's options
config.py         rejects settings that cannot be deployed, including an invalid `DEPLOY`
source.py         packs the files of the Git checkout
used_files.py     lists the files that the project uses
missing_files.py  reports the used files that Git ignores
dependencies.py   decides which Python and which packages the machines install
tested_versions.py  finds the developer's versions of unpinned packages
ssh.py            runs commands on a machine through the system's `ssh`
machine.py        calls the functions of `remote/` on a machine
preflight.py      the checks and warnings that precede any change
old_versions.py   names the machines and releases whose raftdjango is too old
machine_changes.py  changes the machines while the site keeps its code
proxy_ports.py    checks that the proxy's ports are free, and open between the machines
domains.py        checks that the DNS records lead to the machines
environment.py    decides on the environment variables and secrets
staging.py        builds the release on every machine, beside the running one
live_data.py      compares where the installed code and the release store data
mixed_versions.py  lets raftdjango 0.9 work with later versions during an upgrade or a rollback
migration_plan.py decides which migrations to apply or reverse
release_analysis.py  runs `integration/migration_analysis/` in a machine's releases
plan_text.py      lists the migrations of a plan
rollout.py        migrates, prepares the proxies, and checks the result
rollout_context.py  the inputs and queries that the steps of a rollout share
joining.py        starts the missing raftnodes, and admits new machines
restarts.py       decides when the site can spare a machine
switching.py      switches one machine at a time
backup_locations.py  checks that backups and the archive can be stored
occupied_locations.py  checks that those locations do not belong to another site
strategy.py       decides between a rolling deploy and a cutover
skipping.py       pauses the machines that a deploy skips
cutover.py        migrates while requests wait, and switches all machines at once
hold_text.py      reports how long requests have waited, and whether any failed
retained.py       finds the release for a rollback
rollback_variables.py  decides which variables that release gets
dry_run.py        describes what a deploy would do
cluster.py        decides from the cluster's status whether a step is safe
console.py        shows each machine's progress and errors, without secrets
remote/           the code that runs on the machines

This package requires the optional `deploy` extra.
"""
