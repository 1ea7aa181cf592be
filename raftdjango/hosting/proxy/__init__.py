"""Generate the configuration of Caddy, the reverse proxy in front of each machine's web server.

options.py       reads what the configuration depends on from the project's settings
servers.py       assembles the configuration, with one server for each port; start reading here
routing.py       chooses the web server that gets a request, and answers health checks
cutover.py       holds requests during a cutover, and shows the maintenance page
headers.py       decides which forwarded headers are trusted
static_files.py  serves the static files
logs.py          writes the access log, and keeps credentials out of all logs
handlers.py      builds the elements of Caddy's JSON format

The configuration uses only features that all versions since Caddy 2.6.2 have. It names no release,
so an ordinary deploy does not have to reload Caddy.
"""
