"""Convert writes to operations that the appliers execute on behalf of the application process.

Such a write is called blind because the application process proposes it without executing it or
reading the affected rows. If a statement cannot be converted, the functions in this package return
None, and the application process executes the statement and replicates the changed rows instead.
Parameters must be passed to these functions in the form in which the driver would bind them.
"""
