"""The memory, processors and clocks of the machine on which this process runs."""
