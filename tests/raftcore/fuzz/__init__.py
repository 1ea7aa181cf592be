"""Fuzz tests: on arbitrary or corrupt bytes, each decoder fails cleanly and uses little memory."""
