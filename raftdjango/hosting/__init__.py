"""Install and operate a site on servers or in containers.

deploy/       `raftdjango deploy`, and the code that it runs on the machines; start reading here
container/    `raftdjango run`, which supervises a site's processes in a container
cutover/      the steps of a cutover that run in the project's own Python
fingerprint/  describes what a raftnode uses, so that a deploy can leave it running
systemd/      generates the units
proxy/        generates the configuration of Caddy
over_ssh/     reaches a deployed site over SSH, for the commands in `cli/`
earlier_site  detects an empty cluster whose data can be restored, for `migrate --guarded`
"""
