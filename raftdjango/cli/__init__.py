"""Every command and its output.

commands/             has the class of each command; start reading at its docstring
text/                 has the output that is too long for a command's own module
catalog.py            lists the commands, and says where each of them runs
command.py            the base class of all commands
operation.py          the base class of the commands that work on a node's databases
arguments.py          the arguments that several commands share
restoring.py          the part of a restore that several commands share
main.py               the console script, which selects the command
parser.py             parses a command line, and formats a command's help
sites.py              selects the project and the deployed site that a command acts on
local.py              passes a command to `manage.py raftctl` on this machine instead
project.py            loads the project through manage.py
context.py            runs a command on the developer's computer, and sends it to a machine
terminal.py           prints messages and asks questions, and `progress_line.py` shows progress
relayed_terminal.py   does the same for an operator at another computer
removed.py            the errors for removed commands and options
operator_commands.py  runs `raftctl` and its siblings without manage.py
"""
