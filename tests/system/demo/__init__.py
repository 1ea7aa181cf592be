"""Tests of the four examples in the demo, on one cluster of three nodes."""
