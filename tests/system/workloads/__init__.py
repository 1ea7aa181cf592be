"""Clients on all nodes of a real cluster, and checkers that judge the answers they got."""
