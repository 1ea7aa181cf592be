"""Random requests are undone as the rules say. For more seeds, run this package as a program."""

from contextlib import closing

import pytest

from tests.system.undo_oracle.runner import Oracle

pytestmark = pytest.mark.cluster

SEEDS_PER_TEST = 6


@pytest.mark.sampled(every=10)
@pytest.mark.parametrize("first_seed", range(0, 10 * SEEDS_PER_TEST, SEEDS_PER_TEST))
def test_undo_follows_the_rules(tmp_path, first_seed):
    with closing(Oracle(tmp_path)) as oracle:
        for seed in range(first_seed, first_seed + SEEDS_PER_TEST):
            fault = oracle.check(oracle.stock.generate(seed))
            command = f"python -m tests.system.undo_oracle --seed {seed} --count 1 --reduce"
            assert fault is None, f"{fault}\nTo find a smaller case, run: {command}"

    # A workload that always or never conflicts would leave half of the judge unused.
    assert oracle.counts["independent"] >= 2
    assert oracle.counts["blocked"] + oracle.counts["partly undone"] >= 2
