"""Passes each message to all browsers, whichever machine they are connected to."""

from __future__ import annotations

import json
from typing import Any

from channels.generic.websocket import AsyncWebsocketConsumer

from raftdjango.exceptions import ClusterUnavailable, CommitUncertain

GROUP = "chat"
TEXT_LENGTH_MAX = 1000


class ChatConsumer(AsyncWebsocketConsumer):  # type: ignore[misc]
    groups = [GROUP]  # Channels joins and leaves these groups automatically.

    async def receive(self, text_data: str | None = None, bytes_data: bytes | None = None) -> None:
        if not text_data:
            return
        message = {"type": "chat.message", "text": text_data[:TEXT_LENGTH_MAX]}
        try:
            await self.channel_layer.group_send(GROUP, message)
        except ClusterUnavailable:
            await self.send(json.dumps({"error": "Your message was not sent. Try again."}))
        except CommitUncertain:
            await self.send(json.dumps({"error": "Your message may not have been sent."}))

    async def chat_message(self, event: dict[str, Any]) -> None:
        await self.send(json.dumps({"text": event["text"]}))
