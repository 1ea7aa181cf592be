"""An application with every kind of link between rows."""
