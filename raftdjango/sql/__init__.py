"""SQL text, values and schemas, as SQLite defines them.  This package imports nothing else of the product."""
