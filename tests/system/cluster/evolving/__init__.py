"""An application with a series of migrations like those of a real project."""
