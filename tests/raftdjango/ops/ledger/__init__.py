"""An application whose migrations rename a column, convert its values and fill a new table."""
