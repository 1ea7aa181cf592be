"""An application with every kind of relation between models."""
