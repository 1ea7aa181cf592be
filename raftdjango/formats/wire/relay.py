"""How `raftctl` on a machine talks to the terminal of the computer that has started it.

If `VARIABLE` is set, `raftctl` writes each call of its `Dialog` to standard output, as a line that
has a prefix and the JSON array `[method, *arguments]`. After a question, it reads one line with the
JSON object `{"answer": ...}` or `{"error": ...}`.
"""

VARIABLE = "RAFTDJANGO_RELAY"
MESSAGE_PREFIX = "raftdjango-message:"
QUESTION_PREFIX = "raftdjango-question:"
