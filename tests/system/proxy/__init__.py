"""The generated configuration, in real Caddy processes on loopback addresses."""
