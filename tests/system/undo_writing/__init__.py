"""Tests of how an undo writes: races, interruptions, several databases, triggers and uploads."""
