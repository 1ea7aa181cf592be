"""Takes back a change and keeps all later writes. Begin with `plan_undo()` in `plan.py`.

The design is described in docs/internals/backups.md.
"""
