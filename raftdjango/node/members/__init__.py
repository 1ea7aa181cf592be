"""The members of a cluster: which machines belong to it, and what they know about each other."""
