"""Chooses the timeline and the log entry that a command reads from the archive.

resolver.py         decides which timeline of the archive to read
sites.py            groups the archive's timelines into sites
missing_bases.py    decides what is left of a site that was lost before it uploaded a base backup
local_cluster.py    finds the timeline that this machine's cluster writes
restore_points.py   resolves `--as-of` to a log entry in the chosen timelines
"""
