"""The recipe for a live page works as the guide shows it."""

import pytest
from asgiref.sync import async_to_sync

from tests.support.backend.models import Account
from tests.system.recipes.page import Page


@pytest.mark.django_db(transaction=True)
def test_a_stream_starts_with_the_current_rows_and_misses_no_later_change(rf):
    recipe = {"Order": Account}
    exec(Page("guides/events.md").take("async def order_count("), recipe)

    async def reconnect_and_order():
        response = await recipe["order_count"](rf.get("/"))
        messages = aiter(response)
        first = await anext(messages)
        await Account.objects.acreate(name="while connected")
        return [first, await anext(messages)]

    Account.objects.create(name="while disconnected")
    assert async_to_sync(reconnect_and_order)() == [b"data: 1\n\n", b"data: 2\n\n"]
