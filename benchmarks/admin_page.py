"""`python -m benchmarks.admin_page` measures the admin's cluster page.

It reports the page's CPU cost and its response time during an outage. It uses the site from the
browser tests, whose settings are the worst case for the page.
"""

from __future__ import annotations

import signal
import tempfile
import time
from pathlib import Path
from statistics import median

import requests

from benchmarks.processes import cpu_s
from tests.system.browser.site.cluster import Sites

UPDATES = 300
LOADS = 5
INTERVAL_S = 2.0
"""The polling interval of an open page."""


def log_in(url: str) -> requests.Session:
    session = requests.Session()
    login = session.get(url).url
    token = session.cookies["csrftoken"]
    session.post(login, {"username": "olivia", "password": "secret", "csrfmiddlewaretoken": token})
    return session


def load_s(session: requests.Session, url: str) -> float:
    began = time.monotonic()
    assert "raft-summary" in session.get(url).text
    return time.monotonic() - began


def print_cost(sites: Sites, session: requests.Session, name: str) -> None:
    """Print the CPU time per update, after subtracting the processes' idle usage."""
    processes = {"the raftnode": sites.nodes[name], "the web server": sites.servers[name]}

    def used_s() -> list[float]:
        return [cpu_s(process.pid) for process in processes.values()]

    before = used_s()
    taken_s = sum(load_s(session, f"{sites.page(name)}?live") for _ in range(UPDATES))
    between = used_s()
    time.sleep(taken_s)
    print("| process | CPU ms for an update | % of a processor for an open page |\n|---|---|---|")
    for label, first, second, third in zip(processes, before, between, used_s(), strict=True):
        each_s = ((second - first) - (third - second)) / UPDATES
        print(f"| {label} | {1000 * each_s:.1f} | {100 * each_s / INTERVAL_S:.2f} |")


def main() -> None:
    with tempfile.TemporaryDirectory() as directory, Sites(Path(directory)) as sites:
        sites.begin()
        here = sites.leader()
        others = sites.followers()
        session = log_in(sites.page(here))
        print_cost(sites, session, here)

        def print_load(state: str) -> None:
            times = [load_s(session, sites.page(here)) for _ in range(LOADS)]
            print(f"| {state} | {median(times):.2f} | {max(times):.2f} |")

        print("\n| cluster | the page loads in, median s | longest |\n|---|---|---|")
        print_load("healthy")
        sites.signal(signal.SIGSTOP, *others)
        print_load("the other two raftnodes hang")
        sites.signal(signal.SIGSTOP, here)
        print_load("all raftnodes hang")
        sites.signal(signal.SIGCONT, *others)
        print_load("this machine's raftnode hangs")
        sites.kill(here)
        print_load("this machine's raftnode is killed")


if __name__ == "__main__":
    main()
