"""An app whose deletions cascade to rows with uploads."""
