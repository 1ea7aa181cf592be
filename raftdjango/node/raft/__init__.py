"""Runs a group's Raft core: carries out its effects, writes its log and applies its entries."""
