"""The protocol for rejecting an entry that no member can apply. Start with `rejection.py`."""
