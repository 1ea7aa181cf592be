"""Runs a group's Raft core and connects it to the log, the peers and the applier."""
