"""Send a site more visitors than it can serve, and measure what happens to them.

Three machines on loopback each run Caddy, a web server and a raftnode. They use the settings that
`init` writes, and the proxy configuration and server command that `raftctl systemd` generates. The
raftnodes use TLS, through a relay that adds the round-trip time. PostgreSQL has two quorum standbys
that serve local reads, and runs behind Caddy and gunicorn's threaded worker.

Logged-in visitors arrive at a fixed rate, even if earlier visitors are still waiting, and give up
after 30 seconds. Ten readers per second arrive too. The capacity is the best rate of 6, 18 or 54
users who each wait for their response. The served rate covers the second half of the rush. A
refusal is a 503 response with Retry-After. After each rush, every acknowledged write must exist
once, no refused request may have written, and the raftnodes' databases must be equal.

pages:
  checkout   a transaction with one read and five writes
  pay        the same, with yield_lock() and a wait of 200 ms inside the transaction
  create     one create() outside a transaction
  delay      one Celery task, which no worker takes
  cache      one cache.set()
  upload     a file of 50 kB

faults, which begin after a sixth of the rush:
  stall      a transaction keeps the default database's write lock for 6 seconds
  power-cut  all processes on the leader's machine freeze, and new visitors avoid it
  kill       the leader's raftnode is killed, and is started again a second later
  restart    the raftnodes restart one after another, while all machines keep getting visitors

The default plan takes about 15 minutes, and --systems selects a part of it. Any option under
"custom plan" replaces it with all combinations of those options.
"""

from __future__ import annotations

import argparse
import itertools
import resource
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.common.timing import positive_seconds
from benchmarks.pages.network import Network
from benchmarks.pages.sites import (
    WORKERS,
    PostgreSQLWithLocalReads,
    RaftDjango,
    Setup,
    Site,
    source_directory,
)
from benchmarks.rush import plan, plot, report, results
from benchmarks.rush.measuring import Measurer
from benchmarks.rush.plan import Rush
from tests.support.harness import ROOT
from tests.support.harness.releases import COMMITS

CUSTOM_DEFAULTS = {
    "servers": ["wsgi"],
    "delays": [0],
    "pages": ["checkout"],
    "readers": ["browser"],
    "faults": [None],
    "loads": [],
    "rates": [],
}


def positive(text: str) -> float:
    if float(text) <= 0:
        raise argparse.ArgumentTypeError("The number must be positive.")
    return float(text)


def system_name(text: str) -> str:
    if text in (plan.CURRENT, plan.POSTGRESQL, *COMMITS) or Path(text, "raftdjango").is_dir():
        return text
    raise argparse.ArgumentTypeError(f"{text!r} is not a system, a release or a checkout.")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--systems", nargs="+", type=system_name, help="current, postgresql, 0.8 or a checkout")
    add("--seconds", type=positive_seconds, default=60, help="the duration of a rush")
    add(
        "--calm-seconds",
        type=positive_seconds,
        default=4,
        help="the duration of each capacity round; calm reads and writes get half each",
    )
    add("--capacity", type=positive, help="assume this capacity instead of measuring it")
    add("--workers", type=int, default=WORKERS, help="the web processes on each machine")
    add(
        "--output",
        type=Path,
        default=ROOT / "artifacts/rush.json",
        help="the JSON file to which results are added; the logs are saved beside it",
    )
    add("--plot", type=Path, help="draw all results in the JSON file into this SVG file")
    add("--report", action="store_true", help="print the JSON file's results instead of measuring")
    add = parser.add_argument_group("custom plan").add_argument
    add("--servers", nargs="+", choices=plan.SERVERS, help="default: wsgi")
    add("--delays", nargs="+", type=float, help="round-trip times in ms; default: 0")
    add("--pages", nargs="+", choices=plan.PAGES, help="default: checkout")
    add("--readers", nargs="+", choices=plan.READERS, help="default: browser")
    add("--faults", nargs="+", choices=plan.FAULTS, help="default: no fault")
    add(
        "--loads",
        nargs="+",
        type=positive,
        help="multiples of the capacity; default: 2, or 0.7 with a fault",
    )
    add("--rates", nargs="+", type=positive, help="writes per second, instead of --loads")


def choose_rushes(options: argparse.Namespace) -> list[Rush]:
    given = {name: value for name in CUSTOM_DEFAULTS if (value := getattr(options, name))}
    if given:
        rushes = _combinations(argparse.Namespace(**vars(options) | CUSTOM_DEFAULTS | given))
        return [rush for rush in rushes if rush.is_supported]
    rushes = plan.default_plan(options.seconds)
    return [rush for rush in rushes if not options.systems or rush.system in options.systems]


def _combinations(options: argparse.Namespace) -> Iterator[Rush]:
    amounts = [{"load": load} for load in options.loads]
    amounts += [{"rate": rate} for rate in options.rates]
    systems = options.systems or [plan.CURRENT]
    for system, server, delay, page, reader, fault in itertools.product(
        systems, options.servers, options.delays, options.pages, options.readers, options.faults
    ):
        for amount in amounts or [{"load": plan.FAULT_LOAD if fault else 2}]:
            yield Rush(
                system,
                server,
                delay,
                options.seconds,
                page=page,
                reader=reader,
                fault=fault,
                **amount,
            )


def start_site(system: str, options: argparse.Namespace, cleanup: ExitStack) -> Site:
    directory = Path(cleanup.enter_context(TemporaryDirectory(prefix="rush-")))
    directory.chmod(0o755)  # PostgreSQL may run as another user.
    logs = options.output.with_suffix(".logs") / Path(system).resolve().name
    cleanup.callback(_save_logs, directory, logs)
    setup = Setup(
        directory, cleanup.enter_context(closing(Network())), options.workers, "shop.rush"
    )
    if system == plan.POSTGRESQL:
        site = PostgreSQLWithLocalReads(system, setup)
    else:
        root = ROOT if system == plan.CURRENT else source_directory(system, directory)
        site = RaftDjango(system, setup, root)
    cleanup.callback(site.close)
    site.start()
    return site


def _save_logs(directory: Path, destination: Path) -> None:
    destination.mkdir(parents=True, exist_ok=True)
    for log in directory.glob("**/n?/*.log"):
        shutil.copy(log, destination / f"{log.parent.name}-{log.name}")


def measure(options: argparse.Namespace) -> Iterator[results.Result]:
    # The site's processes are in other process groups, so only the cleanup below stops them.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # Every waiting visitor has a socket.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    for system, rushes in itertools.groupby(choose_rushes(options), lambda rush: rush.system):
        with ExitStack() as cleanup:
            site = start_site(system, options, cleanup)
            measurer = Measurer(site, options.calm_seconds, options.capacity)
            for result in map(measurer.measure, rushes):
                print(report.describe(result), flush=True)
                results.save(options.output, result)
                yield result


def main(options: argparse.Namespace) -> None:
    found = results.load(options.output) if options.report else list(measure(options))
    if not found:
        sys.exit("There are no results for these options. See --help for the supported rushes.")
    print(report.tables(found))
    if options.plot:
        options.plot.write_text(plot.draw(results.load(options.output)))
    if any(result.wrong_data for result in found):
        sys.exit("A rush left incorrect data. See the column 'Data' above.")
