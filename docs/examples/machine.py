"""The state machine of these examples, a key-value store."""

import json
from typing import Any


class Rejected(Exception):
    """The state machine refuses this command and is unchanged."""


class KeyValues:
    """A state machine that stores one string for each key."""

    def __init__(self) -> None:
        self.values: dict[str, str] = {}

    def apply(self, command: bytes) -> Any:
        """Set `key=value` and return the previous value. Errors are returned, never raised."""
        key, equals, value = command.decode(errors="replace").partition("=")
        if not equals:
            return Rejected("a command is key=value")
        before = self.values.get(key)
        self.values[key] = value
        return before

    def query(self, key: str) -> str | None:
        return self.values.get(key)

    def dump(self) -> bytes:
        return json.dumps(self.values).encode()

    def load(self, state: bytes) -> None:
        self.values = json.loads(state)
