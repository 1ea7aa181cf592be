"""An app whose migrations either pause for as long as a test needs or are very large."""
