"""Describe everything in a release that its raftnode uses, so a deploy can leave it running.

A raftnode loads the whole project, but it calls little of it: it applies rows and SQL without the
models, and a child process checks its logins. A needless restart costs an election, whereas a
missed restart leaves old code in service. So whatever the raftnode may use counts as used.

inputs.py    collects the inputs; start reading here
settings.py  selects the settings that count, and describes their values
sources.py   finds the project's files that those objects depend on
"""
