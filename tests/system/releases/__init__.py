"""Tests of version reporting and of compatibility with files written by earlier releases."""
