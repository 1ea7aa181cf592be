"""Scenarios: scripts that drive an in-memory cluster, together with their expected output.

In a file in `cases/`, lines that begin with `#` are comments and lines that begin with `>` are
commands. Indented lines are the expected ("golden") output of the command above them:

    # "A candidate wins an election if it receives votes from a majority" (paper §5.2).
    > cluster 3
    > campaign n1
      n1 is pre-candidate in term 0
      n1 -> n2 n3  PreVote for term 1, log ends 0@0

Nothing happens without a command: messages wait in the network, and each node's clock is paused.
`3@1` is the entry with index 3 and term 1. Election timeouts are fixed: n1 waits 1100 ms, n2
1200 ms, and so on. `python -m tests.raftcore.scenarios --help` lists the commands and explains how
to regenerate the expected output.
"""
