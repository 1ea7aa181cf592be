"""The tree of replicas in `raftctl status`, the admin and the metrics, with fake responses."""

from __future__ import annotations

import re
from typing import Any
from unittest import mock

import pytest
from django.core.management import CommandError

from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.wire.tree_pb2 import Branch
from raftdjango.node.replica.tree.branches import LISTED_MAX, add_branches, describe_tree
from raftdjango.node.status.summary import replica_health
from raftdjango.ops.api.metrics import exposition
from raftdjango.ops.health.replicas import with_cluster_status
from tests.raftdjango.admin.cluster_page import OperatorTestCase, text_of
from tests.raftdjango.admin.statuses import status
from tests.raftdjango.management.commands.calling import raftctl
from tests.support.fake_status import raftnode_says

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:Overriding setting DATABASES"),
]


def branch(name: str, *beneath: Branch, **fields: Any) -> Branch:
    made = Branch(name=name, **{"url": f"http://{name}", **fields})
    add_branches(made, beneath)
    return made


def with_tree(*members: Branch) -> dict[str, Any]:
    return status(replicas=describe_tree(members))


def on_replica(**place: Any) -> dict[str, Any]:
    """Return the status that the replica r2 reports without asking a member."""
    known = {"source": "r1", "path": ["n2", "r1"], "lag": 3, "problem": "", "last_failure": ""}
    health = {"state": "healthy", "survives": 0, "summary": "Healthy: r2.", "problems": []}
    own = {"node": "r2", "role": "replica", "ready": True, "members": [], "health": health}
    return own | {"cluster_id": "5f", "replica": known | place}


LATE = branch("r3", url="", lag=1200, problem="is behind")
FEW = with_tree(branch("n1"), branch("n2", branch("r1", LATE, branch("r2"))))
MANY = with_tree(
    branch("n3", *(branch(f"a{n}", *(branch(f"b{n}-{m}") for m in range(124))) for n in range(8)))
)


def test_status_shows_each_replica_beneath_its_source_and_stays_healthy() -> None:
    with raftnode_says(FEW):
        lines = raftctl("status", "--check", "--database", "default").splitlines()
    assert lines[0].startswith("Healthy")
    assert lines[-7:] == [
        "replicas: 1 of 3 is not up to date.",
        "",
        "  node    address    replicas    lag  health",
        "  n2      http://n2         3      0  in sync",
        "    r1    http://r1         2      0  in sync",
        "      r2  http://r2         0      0  in sync",
        "      r3  -                 0  1,200  behind",
    ]


def test_status_truncates_large_replica_tree_and_omits_empty_tree() -> None:
    with raftnode_says(MANY):
        summary, _, _, *rows = raftctl("status").partition("replicas of default: ")[2].splitlines()
    assert summary.startswith("All 1000 replicas are in sync. The tree shows only 20 ")
    assert rows.index("") == 1 + LISTED_MAX
    with raftnode_says(with_tree(branch("n1"))):
        assert "replicas" not in raftctl("status")


def replica_says(own: dict[str, Any], member: Any) -> Any:
    """Mock a raftnode whose status is `own`.

    A request for a member's status returns `member`, or raises it if it is an exception.
    """
    ask = mock.Mock(side_effect=member if isinstance(member, Exception) else lambda: member)
    client = mock.Mock(status=lambda timeout_s, of_member=False: ask() if of_member else own)
    return mock.patch("raftdjango.ops.health.status.node_client", return_value=client)


def test_a_replica_without_a_source_says_why_it_knows_no_members(capsys: Any) -> None:
    own = on_replica(source=None, path=[], lag=None, last_failure="http://r1: refused")
    with replica_says(own, ClusterUnavailable("no source")):
        assert raftctl("members") == ""
        assert '"members": []' in raftctl("members", "--json")
    said = capsys.readouterr().err
    assert (
        said.count("r2 has no source. The last source that failed was http://r1: refused. Check")
        == 2
    )


@pytest.mark.parametrize("member", [FEW, ClusterUnavailable("no source")])
def test_the_check_fails_on_a_replica_that_is_not_ready(member: Any) -> None:
    reason = "it takes a copy"
    own = on_replica(source=None, path=[], lag=None, last_failure="http://r1: refused")
    own |= {"ready": False, "not_ready_reason": reason, "health": replica_health("r2", reason, "")}
    with replica_says(own, member):
        text = raftctl("status")
        assert "r2 is not ready" in raftctl("status", "--all")
        with pytest.raises(CommandError, match="r2 is not ready: it takes a copy"):
            raftctl("status", "--check", "--database", "default")
    assert text.startswith("Healthy" if member is FEW else "Down")
    assert text.count("r2 is not ready: it takes a copy.") == 1
    assert "r2 has no source. The last source that failed was http://r1: refused" in text


def samples(shown: dict[str, Any]) -> dict[str, str]:
    page = exposition({"g": shown}).replace('group="g",', "").replace('{group="g"}', "")
    return dict(re.findall(r"^raftdjango_(\S+) (\S+)$", page, re.MULTILINE))


def test_a_members_metrics_count_replicas_and_name_none() -> None:
    assert {name: value for name, value in samples(FEW).items() if "replica" in name} == {
        "replicas": "3",
        "replicas_behind": "1",
        "replicas_largest_lag": "1200",
        'member_replicas{member="n1"}': "0",
        'member_replicas{member="n2"}': "3",
        'member_replicas{member="n3"}': "0",
    }
    assert samples(MANY).keys() == samples(FEW).keys()


def test_replica_metrics_show_depth_and_lag_but_no_cluster_health() -> None:
    assert samples(on_replica()) == {
        'replica_depth{node="r2",source="r1"}': "2",
        "replica_lag": "3",
        "ready": "1",
        "is_leader": "0",
    }


class PageTests(OperatorTestCase):
    def test_the_tree_is_nested_lists(self) -> None:
        html = self.page(FEW).partition("raft-replicas")[2].partition("</section>")[0]
        shape = " ".join(re.findall(r"</?ul|(?<=<strong>)\w+", html))
        assert shape == "<ul n2 <ul r1 <ul r2 r3 </ul </ul </ul"
        assert "1 of 3 is not up to date." in html
        assert "r3 is behind lag 1,200" in text_of(html)

    def test_unlisted_replicas_are_counted(self) -> None:
        more = re.findall(r"(\d+) more<", self.page(MANY))
        assert LISTED_MAX + sum(map(int, more)) == 1000
        assert "Replicas" not in self.page(with_tree(branch("n1")))

    def test_replica_names_are_escaped(self) -> None:
        bad = '"><u>'
        shown = with_tree(branch("n2", branch(bad, problem=bad)))
        html = self.page(with_cluster_status(on_replica(path=[bad], problem=bad), shown))
        assert "<u>" not in html
        assert "&lt;u&gt;" in html

    def test_a_replica_says_where_it_is_and_offers_no_action_on_the_cluster(self) -> None:
        self.allow("change_cluster")
        html = self.page(with_cluster_status(on_replica(), FEW))
        assert "r2 receives entries via n2 &gt; r1, with a lag of 3." in html
        assert "?verb=" not in html
        assert "?verb=" in self.page(FEW)
