"""Collects what `raftctl status` and the admin page show about the cluster."""
