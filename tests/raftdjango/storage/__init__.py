"""`ReplicatedStorage`, its view and `raftfiles`."""
