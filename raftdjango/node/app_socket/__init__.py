"""The application socket: the Unix socket on which a raftnode serves application processes."""
