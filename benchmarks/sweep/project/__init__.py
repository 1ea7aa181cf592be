"""The Django project in which the cases of the sweep run."""
