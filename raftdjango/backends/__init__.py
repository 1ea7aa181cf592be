"""The side of the database that runs in application processes.

sqlite3/           the `ENGINE`, which turns a transaction into a log entry
readonly_sqlite3/  the `ENGINE` of a read-only alias
node_client/       the connection to the local raftnode
"""
