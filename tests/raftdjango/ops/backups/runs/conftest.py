import pytest

from tests.raftdjango.ops.backups.runs.sites import Site


@pytest.fixture(params=["directory", "bucket"])
def site(request, tmp_path):
    with Site(tmp_path, uses_bucket=request.param == "bucket").installed() as site:
        yield site
