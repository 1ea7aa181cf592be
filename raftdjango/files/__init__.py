"""What all parts do with files: write them durably, pass them on, and find space for them."""
