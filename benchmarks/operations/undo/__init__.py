"""Time the history and the preview of an undo on a large and busy site."""
