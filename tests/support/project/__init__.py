"""The Django project that runs on the real test clusters."""
