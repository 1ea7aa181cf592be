"""The release after the squash: the replaced migrations are deleted, and the squashed one remains."""
