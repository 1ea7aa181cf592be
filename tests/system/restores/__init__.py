"""Restores and copies of a site that has uploads, tasks, schedules and a cache."""
