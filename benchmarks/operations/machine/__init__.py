"""What a deployed site costs each of its machines."""
