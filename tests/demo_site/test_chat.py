"""The chat example, whose consumers also show that the channel layer works in a `TestCase`."""

from __future__ import annotations

from unittest import mock

from asgiref.testing import ApplicationCommunicator
from django.test import TestCase, override_settings

from demo_site.chat import settings as chat_settings
from demo_site.chat.consumers import ChatConsumer
from raftdjango.testing.faults import inject, unavailable
from tests.support.waiting import TIMEOUT_S


@override_settings(CHANNEL_LAYERS=chat_settings.CHANNEL_LAYERS)
class ChatTests(TestCase):
    def setUp(self):
        # `channels.testing` applies the same patch, but importing that package requires Daphne.
        self.enterContext(mock.patch("channels.db.close_old_connections"))

    async def connect(self):
        browser = ApplicationCommunicator(ChatConsumer.as_asgi(), {"type": "websocket"})
        await browser.send_input({"type": "websocket.connect"})
        assert (await browser.receive_output(TIMEOUT_S))["type"] == "websocket.accept"
        return browser

    async def disconnect(self, browser):
        await browser.send_input({"type": "websocket.disconnect", "code": 1000})
        await browser.wait(TIMEOUT_S)

    async def test_a_message_reaches_every_browser(self):
        browsers = [await self.connect(), await self.connect()]
        await browsers[0].send_input({"type": "websocket.receive", "text": "Hello"})
        for browser in browsers:
            assert (await browser.receive_output(TIMEOUT_S))["text"] == '{"text": "Hello"}'
            await self.disconnect(browser)

    async def test_the_sender_is_told_if_there_is_no_majority(self):
        browser = await self.connect()
        with inject(unavailable):
            await browser.send_input({"type": "websocket.receive", "text": "Hello"})
            assert "was not sent" in (await browser.receive_output(TIMEOUT_S))["text"]
        await self.disconnect(browser)

    @override_settings(ROOT_URLCONF=chat_settings.ROOT_URLCONF)
    def test_the_page_is_served(self):
        self.assertContains(self.client.get("/"), "new WebSocket")
