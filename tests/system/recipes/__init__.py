"""Runs docs/guides/manual-deployment.md and the files in docs/examples/deployment verbatim.

No service manager or container engine is involved. `machines.py` builds three machines from Linux
namespaces, with the manual's own addresses and paths, and the tests run the recipes' commands
there.
"""
