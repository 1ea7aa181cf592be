"""Run Celery's own integration tests with Redis and with three nodes as the broker, and compare.

    python -m tests.system.celery_suite [brief | test_canvas.py::test_chord ...]

pip fetches the tests with the sources of the installed Celery. The runs are concurrent, and
each has a Redis of its own for the results. Their output is in `artifacts/logs`. No test is run
again after a failure, although Celery marks most of them as flaky.
"""

# ruff: noqa: T201

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from importlib.metadata import version
from itertools import product
from pathlib import Path

from tests.support.harness import ROOT, STEADY, Cluster
from tests.support.sources import libraries, sources
from tests.system.celery.brokers import Redis
from tests.system.celery_suite.expected import ALL, BRIEF, DATABASES, DIFFERENCES, PART_VARIABLE
from tests.system.django_suite.live.outcomes import FAILED, OUTCOMES_VARIABLE, PASSED, Outcomes

LOGS = ROOT / "artifacts/logs"
SUITE_PREFIX = "t/integration/"
REDIS = "redis"
CLUSTER = "raftdjango"


def main(arguments: list[str]) -> int:
    """Run the named tests, or all tests, with both brokers. Return the exit code."""
    labels = BRIEF if arguments == ["brief"] else arguments or ALL
    aliases = DATABASES if labels is ALL else DATABASES[:1]
    LOGS.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="raftdjango-") as name, ExitStack() as stack:
        directory = Path(name)
        settings = "tests.system.celery_suite.settings"
        cluster = Cluster(directory, django_settings=settings, COMMIT_TIMEOUT_S=60, **STEADY)
        stack.enter_context(cluster).start_and_migrate()
        for alias in aliases[1:]:
            done = cluster.manage("n1", "migrate", f"--database={alias}", "--run-syncdb")
            assert done.returncode == 0, done.stderr
            cluster.files.append(f"{alias}.sqlite3")
        cluster.settle()
        runs = []
        for broker, (part, alias) in product((REDIS, CLUSTER), enumerate(aliases)):
            title = f"celery-with-{broker}-{part}"
            redis = stack.enter_context(closing(Redis(directory / title)))
            redis.start()
            results = redis.settings["CELERY_BROKER_URL"]
            own = "raftdjango://" + (alias if part else "")
            # Use a follower, because its writes have to be forwarded to the leader.
            environment = cluster.environment(cluster.followers()[0]) | {
                "TEST_BROKER": results if broker == REDIS else own,
                "TEST_BACKEND": results,
                "REDIS_HOST": "127.0.0.1",
                "REDIS_PORT": str(redis.port),
                PART_VARIABLE: f"{part}/{len(aliases)}",
                OUTCOMES_VARIABLE: str(directory / f"{title}.json"),
            }
            process = start(labels, environment, LOGS / f"{title}.log")
            stack.callback(process.kill)
            runs.append((broker, title, process))
        outcomes = {REDIS: Outcomes(), CLUSTER: Outcomes()}
        for broker, title, process in runs:
            if process.wait() not in (0, 1):
                print(f"{title} broke off:\n{(LOGS / f'{title}.log').read_text()[-5000:]}")
                return 1
            found = Outcomes.read(directory / f"{title}.json")
            outcomes[broker].tests |= found.tests
            outcomes[broker].reasons |= found.reasons
        cluster.assert_equal()
        cluster.assert_quiet_logs()
    return report(outcomes[REDIS], outcomes[CLUSTER])


def start(labels: Sequence[str], environment: dict[str, str], log: Path) -> subprocess.Popen[bytes]:
    """Start pytest, which runs a worker with the prefork pool in a thread of its own."""
    celery = sources("celery", f"=={version('celery')}")
    path = [ROOT, libraries(celery / "requirements/extras/pydantic.txt")]
    variables = {
        "PYTHONPATH": os.pathsep.join(map(str, path)),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "WORKER_LOGLEVEL": "INFO",  # Some tests read the worker's log.
    }
    plugins = ["celery.contrib.pytest", "pytest_timeout", "tests.system.celery_suite.plugin"]
    command = [sys.executable, "-m", "pytest", "-v", "--tb=short", "--durations=0"]
    command += [f"-p{plugin}" for plugin in (*plugins, "no:cacheprovider")]
    with log.open("wb") as output:
        return subprocess.Popen(
            [*command, *(SUITE_PREFIX + label for label in labels)],
            cwd=celery,
            env=environment | variables,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )


def report(redis: Outcomes, cluster: Outcomes) -> int:
    """Print the counts and the differences. Return 1 if any difference is unexplained."""
    for broker, outcomes in {REDIS: redis, CLUSTER: cluster}.items():
        counts = sorted(Counter(outcomes.tests.values()).items())
        print(f"With {broker}:", ", ".join(f"{count} {outcome}" for outcome, count in counts))
    for name in sorted(set(redis.of(FAILED)) & set(cluster.of(FAILED))):
        print(f"{name} fails with both.")
    unexplained = 0
    for name, said in differences(redis, cluster):
        reason = DIFFERENCES.get(name.removeprefix(SUITE_PREFIX).partition("[")[0])
        if cluster.tests.get(name) == PASSED and redis.tests.get(name) == FAILED:
            reason = "That is no fault of the cluster."
        elif reason is None:
            unexplained += 1
            reason = cluster.reasons.get(name) or redis.reasons.get(name, "")
        print(f"\n{said}\n{reason}")
    print(f"\nDifferences without a known reason: {unexplained}")
    return 1 if unexplained or not cluster.of(PASSED) else 0


def differences(redis: Outcomes, cluster: Outcomes) -> Iterator[tuple[str, str]]:
    """Yield the name of each test whose outcomes differ, and a line that shows both."""
    for name in sorted(redis.tests.keys() | cluster.tests.keys()):
        before, after = (outcomes.tests.get(name, "not run") for outcomes in (redis, cluster))
        if before != after:
            yield name, f"{name}: {before} with {REDIS}, {after} with {CLUSTER}."


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
