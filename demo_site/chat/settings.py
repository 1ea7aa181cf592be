"""The demo's settings, plus a channel layer."""

from demo_site.settings import *  # noqa: F403
from raftdjango.settings import configure

configure(globals(), channels=True)
ROOT_URLCONF = "demo_site.chat.urls"
