"""The harness's settings, plus a channel layer whose messages don't expire on a busy machine."""

from tests.support.project.settings import *  # noqa: F403

CHANNEL_LAYERS = {
    "default": {"BACKEND": "raftdjango.channels.ChannelLayer", "CONFIG": {"expiry": 900}}
}
