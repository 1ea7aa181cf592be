"""The worker socket: the Unix socket on which a raftnode serves this machine's workers."""
