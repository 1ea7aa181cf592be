"""The history of the cluster for operators: elections, joins, removals, restores, and who asked."""
