"""The subcommands of `raftctl` that install a site on its machines."""
