"""Whether a group can serve: faults, free disk space, readiness and the status report."""
