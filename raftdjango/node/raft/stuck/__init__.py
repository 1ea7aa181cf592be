"""Lets all members reject an entry that none of them can apply. Start with `rejection.py`."""
