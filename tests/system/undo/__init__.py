"""`raftdjango undo` on a running site."""
