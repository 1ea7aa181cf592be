"""Real applications behind gunicorn, on one file and on three nodes: `python -m tests.system.sites`."""
