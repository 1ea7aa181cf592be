"""Tests with real file systems that are too small for the data. They require root."""
