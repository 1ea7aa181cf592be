"""Tests of real applications under gunicorn, both on stock SQLite and on three nodes.

Usage: `python -m tests.system.sites`
"""
