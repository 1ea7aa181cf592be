"""What raftdjango changes in Django. `table.py` lists the patches, and makes them."""
