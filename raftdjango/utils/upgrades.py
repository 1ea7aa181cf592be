"""Texts that point to the upgrade steps in the changelog."""

UPGRADE_STEPS = "\"To upgrade\" in the changelog of 0.10 (see 'raftdjango help changelog')"
REMOVAL_ADVICE = f"Delete it, and follow {UPGRADE_STEPS}."
