"""A Django site on each of three real nodes, for visits to the admin's cluster page."""
