"""Call a synchronous function on an event loop's thread."""

from asgiref.sync import async_to_sync


def on_a_loop(function, *arguments):
    async def call():
        return function(*arguments)

    return async_to_sync(call)()
