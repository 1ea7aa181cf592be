"""Releases have numbers, and what earlier releases left on disk opens whole."""
