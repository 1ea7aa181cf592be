"""The release after the squash, which keeps only the squashed migration."""
