"""Benchmarks of backups, restores, migrations and deploys."""
