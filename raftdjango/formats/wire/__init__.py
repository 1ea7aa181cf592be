"""The protocol messages that application processes and raftnodes exchange."""
