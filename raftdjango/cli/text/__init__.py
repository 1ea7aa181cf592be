"""The output of the commands, if it is too long for their own modules."""
