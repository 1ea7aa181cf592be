"""A project whose app `shop` is sharded."""
