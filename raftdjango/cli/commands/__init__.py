"""One module for each command in `catalog.py`.

Help and usage errors must not load the project, so these modules import anything that needs
settings inside their functions. Each module defines the following:

EXAMPLES           the command lines with which the help starts
DESCRIPTION        the paragraphs that follow them
ARGUMENTS          the command's own arguments, unless `add_arguments(parser)` adds them in groups
INTERRUPT_MESSAGE  optionally, what the user needs to know after pressing Ctrl-C
check(options)     optionally, raises `UsageError` before the project is loaded
local_arguments()  optionally, returns the arguments of manage.py that act on the local node
run()              takes `(context, options)`, or `(options)` if the command needs no project

`low_level.py` serves several commands, so it has `describe(command)` instead of the first two.
"""
