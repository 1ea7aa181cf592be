"""The way of a write through the nodes: proposed, forwarded to the leader, appended, answered."""
