"""Random requests are undone as the rules say. For more seeds, run this package as a program."""

from contextlib import closing

import pytest

from tests.system.undo_oracle.runner import Oracle

pytestmark = pytest.mark.cluster

SEEDS = [
    # Each of these has exposed a bug. A change to the workload gives them different requests.
    pytest.param([3, 10, 12, 19, 29, 34, 50, 69], id="known"),
    *(
        pytest.param(range(first, first + 24), id=f"from {first}", marks=pytest.mark.slow)
        for first in (100, 124, 200)
    ),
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
