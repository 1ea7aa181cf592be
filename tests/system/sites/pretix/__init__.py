"""pretix, a ticket shop, on stock SQLite with Redis and on three machines without Redis."""
