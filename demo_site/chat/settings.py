"""The demo's settings, plus a channel layer."""

from demo_site.settings import *  # noqa: F403

CHANNEL_LAYERS = {"default": {"BACKEND": "raftdjango.channels.ChannelLayer"}}
ROOT_URLCONF = "demo_site.chat.urls"
