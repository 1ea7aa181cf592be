"""The name of `order` in earlier releases."""

from raftdjango.right_of_way.order import *  # noqa: F403
