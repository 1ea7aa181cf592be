"""A small, conventional Django project whose app `shop` is sharded by tenant."""
