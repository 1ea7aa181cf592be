"""Loading the apps postpones garbage collections, and leaves the project's choices intact."""

import gc
import subprocess
import sys

import pytest

from raftdjango.machine.allocator import PostponedCollections
from tests.support.waiting import TIMEOUT_S

SCRIPT = """
import gc, django
from django.apps import AppConfig
from django.conf import settings

def state():
    return gc.get_threshold(), gc.isenabled(), gc.get_freeze_count() > 1000

{choice}
before = state()
settings.configure(INSTALLED_APPS=["raftdjango"])
AppConfig.create("raftdjango")  # An operator command tries each app before it loads the project.
django.setup()
assert state() == before, state()
"""


@pytest.mark.parametrize("choice", ["", "gc.freeze(); gc.set_threshold(900, 5, 5)"])
def test_setup_restores_the_collector(choice):
    subprocess.run(
        [sys.executable, "-c", SCRIPT.format(choice=choice)], check=True, timeout=TIMEOUT_S
    )


@pytest.fixture
def usual_threshold():
    thresholds = gc.get_threshold()
    yield thresholds[0]
    gc.set_threshold(*thresholds)


@pytest.mark.parametrize(
    "choose",
    [lambda _: 5000, lambda _: 200_000, lambda _: 0, lambda threshold: 10 * threshold],
    ids=["low", "high", "never", "multiple"],
)
def test_threshold_that_an_app_sets_while_it_loads_is_kept(usual_threshold, choose):
    postponed = PostponedCollections()
    postponed.begin()
    assert gc.get_threshold()[0] > usual_threshold
    gc.set_threshold(choose(gc.get_threshold()[0]))
    postponed.end()
    assert gc.get_threshold()[0] == choose(usual_threshold)
