"""A URLconf that makes a consistent read at import time, as a form's choices might."""

from __future__ import annotations

from raftdjango.consistency import linearizable
from tests.support.project.models import Item

with linearizable():
    choices = list(Item.objects.values_list("pk", "name"))

urlpatterns: list[object] = []
