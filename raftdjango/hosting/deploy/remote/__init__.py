"""The part of `raftdjango deploy` that runs on the machines, as root.

This package is sent over SSH at the start of each deploy. It runs in the machine's own Python,
before anything is installed, so it may import only the standard library and, with relative imports,
itself. Its functions receive their arguments as JSON on standard input, so no shell ever sees a
name, a path or a secret.

server.py         receives the calls, and holds the machine's deploy lock
site.py           the site's settings, and the names of its units
paths.py          where the site's files are on a machine
system.py         running programs, reading files and reporting progress
durable.py        writing and deleting files so that the change survives a power failure
survey.py         the state of the machine and its network; changes nothing
resources.py      the size of the machine's memory and disks
inspection.py     the services, releases and logs
access_log.py     reads the proxy's access log
commands.py       runs the installed release's management commands
pausing.py        pauses application processes, and makes sure that they start again
lifecycle.py      stops, starts and restarts all services, for the operator
resuming.py       one machine's part in a restore
transfers.py      temporary directories for the backups that are uploaded and downloaded
ports.py          whether the ports for visitors are free, and temporary listeners on them
network.py        where a domain or an address leads
mail_server.py    whether the mail server can be reached
installed.py      the code that the installed units run, and whether a path has data
project_process.py  lets several steps share one process of the project, `project_script.py`
layout.py         finds out in that process where the settings store data
analysis.py       analyzes migrations in the retained releases
apt.py            installs Debian packages
needrestart.py    keeps library updates from interrupting jobs and tasks
provisioning.py   the site's user
mixed_versions.py  the files that let raftdjango 0.9 work with later versions
unit_validation.py  decides whether root may install a release's units
caddy_package.py  keeps the package of Caddy from starting a service of its own
caddy_download.py  downloads and verifies the pinned Caddy
caddy_choice.py   chooses the Caddy that runs a release's proxy
building.py       builds a release beside the running one
releases.py       keeps the releases' records, runs their management commands, and deletes them
reconfiguring.py  gives a retained release other environment variables
records.py        the types of a release's record
build_commands.py  runs `collectstatic` and the project's other build commands
command_lines.py  recognizes the management commands among the build commands
toolchain.py      installs uv and the project's version of Python
virtualenvs.py    installs a release's packages with uv
poetry_lock.py    translates a poetry.lock for uv
pip_settings.py   translates pip's configuration for uv
shared_packages.py  reuses a whole environment if the requirements have not changed
package_links.py  reuses the unchanged packages of an earlier release
bytecode.py       a script for a release's own Python, which compiles the files that have changed
services.py       the systemd units, and the files that define them
raftnode.py       decides whether the running raftnode can stay in service for a release
workers.py        stops and starts Celery and the other processes beside the web server
backups.py        checks that the directories of backups and the archive accept a file
probes.py         HTTP requests to the machine's own raftnode, web server and proxy
page_check.py     requests `CHECK_PATH`, and follows its redirects
trial.py          makes that request to a temporary web server, before any machine switches
crashes.py        finds the services that have crashed during the deploy
databases.py      inspects the databases without starting Django
proxy_config.py   reads and adapts the proxy's configuration
proxy.py          starts the proxy, and reloads it only if necessary
standby.py        a second proxy, which serves while the first one restarts or reloads
acme.py           obtains the certificates for the domains, and then opens port 443
static.py         the links to the static files of the retained releases
visitors.py       keeps visitors away from a web server that restarts
holding.py        ends a hold once a peer serves, and measures what the hold has cost visitors
activation.py     switches the machine to a release, and back if the release does not start
cutover.py        stops the machine's code for a cutover, and starts the code that fits afterwards
cutover_command.py  runs the steps of a cutover that need the project's code
preloading.py     starts the migrating process before a cutover holds requests
watchdog.py       the service that ends a cutover without the deploy
bundle.py         packs this package, for the connection and for the watchdog
"""
