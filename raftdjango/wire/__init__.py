"""The protobuf messages that workers and raftnodes exchange."""
