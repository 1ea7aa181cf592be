"""What raftdjango changes in Django. Importing a module applies its patches: `apps.py` does."""
