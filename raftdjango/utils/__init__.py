"""Helpers that know nothing about replication: files, the local machine, and messages to people."""
