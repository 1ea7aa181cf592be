"""One transaction: executed on this machine, proposed, or given up."""
