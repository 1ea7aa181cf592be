"""The raftnode's HTTP endpoints, for its peers and for monitoring."""
