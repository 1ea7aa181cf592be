"""A container that already has a site does not start with a blank variable."""

from contextlib import closing

import pytest

from tests.support.waiting import TIMEOUT_S
from tests.system.container_repairs.site import Site

pytestmark = pytest.mark.cluster


def test_existing_site_starts_only_after_the_blank_variable_is_corrected(tmp_path):
    with closing(Site(tmp_path, 1, RAFTDJANGO_BACKUPS="none")) as site:
        (node,) = site.nodes
        site.start()
        node.write("kept")
        node.close()

        for name in ("RAFTDJANGO_BACKUPS", "RAFTDJANGO_DOMAIN", "RAFTDJANGO_PEERS"):
            node.start(**{name: ""})
            assert node.process.wait(TIMEOUT_S) != 0
            assert f"{name} is set but blank" in node.log.read_text()

        site.start()
        assert node.read() == ["kept"]
