"""A small project of ordinary Django, whose app `shop` is sharded by tenant."""
