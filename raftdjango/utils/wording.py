"""Functions that combine whole sentences into a message for a user or an operator."""

from __future__ import annotations


def sentence(text: object) -> str:
    """Return the text with exactly one final period, unless it is empty or ends in ? or !."""
    result = f"{text}".rstrip(".")
    if result and not result.endswith(("?", "!")):
        return f"{result}."
    return result


def join_sentences(*texts: str) -> str:
    """Join the non-empty texts with spaces, ensuring that each text ends with a period."""
    return " ".join(sentence(text) for text in texts if text)


def with_reason(statement: str, reason: str) -> str:
    """Return a statement followed by its reason.

    A reason from SQLite or from a stored file may be a lowercase clause, such as "disk I/O error".
    Such a reason follows a colon instead of starting a new sentence.
    """
    if reason[:1].islower():
        return f"{statement.rstrip('.')}: {sentence(reason)}"
    return join_sentences(statement, reason)


def describe_not_ready(machine: str, reason: str) -> str:
    """Return the message that a machine is not ready, followed by the reason."""
    return with_reason(f"{machine} is not ready.", reason)


def format_duration(seconds: float) -> str:
    """Format a duration in its two largest units, for example "3 h 5 min".

    A negative duration, which clock skew between machines can cause, counts as zero.
    """
    minutes, seconds = divmod(max(int(seconds), 0), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days} d {hours} h"
    if hours:
        return f"{hours} h {minutes} min"
    if minutes:
        return f"{minutes} min {seconds} s"
    return f"{seconds} s"
