"""The backend of a read-only alias, which follows a replicated database.

A project does not name this engine. `settings/aliases.py` selects it when the app loads.

The alias has its own connections to the followed database's file, but shares everything else with
that database: the raftnode's socket, the consistency levels and the waits of a request. Because its
`ENGINE` differs, the raftnode, backups and deploys do not treat it as a database.
"""
