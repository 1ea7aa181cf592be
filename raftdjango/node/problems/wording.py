"""Functions that combine whole sentences into a message for the operator."""

from __future__ import annotations


def sentence(text: object) -> str:
    """Return the text with exactly one period at its end."""
    return f"{text}".rstrip(".") + "."


def join_sentences(*texts: str) -> str:
    """Join the non-empty texts with spaces, ensuring that each text ends with a period."""
    return " ".join(sentence(text) for text in texts if text)


def with_reason(statement: str, reason: str) -> str:
    """Return a statement followed by its reason.

    Release 0.4 words its reasons as lowercase clauses, such as "it has no source". A reason that
    begins with a lowercase letter therefore follows a colon instead of starting a new sentence.
    """
    if reason[:1].islower():
        return f"{statement.rstrip('.')}: {sentence(reason)}"
    return join_sentences(statement, reason)


def describe_not_ready(machine: str, reason: str) -> str:
    """Return the message that a machine is not ready, followed by the reason."""
    return with_reason(f"{machine} is not ready.", reason)
