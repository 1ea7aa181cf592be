"""The shop of the `pages` benchmark, with the settings that `init` writes."""
