"""The bootstrap, in which the first nodes form a cluster and give it an id."""
