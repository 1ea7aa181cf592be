"""The original migrations, together with the squashed one that replaces them."""

from __future__ import annotations

from tests.system.cluster.evolving import migrations

__path__ += migrations.__path__
