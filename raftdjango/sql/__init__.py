"""SQL text, values and schemas as SQLite defines them. This package imports no other of ours."""
