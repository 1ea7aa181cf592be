"""An application whose migrations take as long as a test wants, or are really large."""
