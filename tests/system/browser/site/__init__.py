"""A Django site that runs on three real nodes, for tests of the admin's cluster page."""
