"""Random requests are undone as the rules say. For more seeds, run this package as a program."""

from contextlib import closing

import pytest

from tests.system.undo_oracle.runner import Oracle

pytestmark = pytest.mark.cluster

SEEDS = [
    # The last four have exposed bugs. A change to the workload gives them different requests.
    pytest.param([0, 2, 3, 10, 19, 29], id="few"),
    pytest.param(range(40, 72), id="more", marks=pytest.mark.slow),
]


@pytest.mark.parametrize("seeds", SEEDS)
def test_undo_follows_the_rules(tmp_path, seeds):
    with closing(Oracle(tmp_path)) as oracle:
        for seed in seeds:
            fault = oracle.check(oracle.stock.generate(seed))
            command = f"python -m tests.system.undo_oracle --seed {seed} --count 1 --reduce"
            assert fault is None, f"{fault}\nTo find a smaller case, run: {command}"

    # A workload that always or never conflicts would leave half of the judge unused.
    assert oracle.counts["independent"] >= 2
    assert oracle.counts["blocked"] + oracle.counts["partly undone"] >= 2
