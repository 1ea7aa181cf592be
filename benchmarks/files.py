"""`python -m benchmarks.files 10 200` times backup, restore and verify for these sizes in MiB.

The commands run on three raftnodes. One writer creates rows meanwhile, and its longest wait shows
how much a command disturbs the site.
"""

from __future__ import annotations

import argparse
import contextlib
import re
import shutil
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.filling import fill, raftctl
from benchmarks.long_log import write
from benchmarks.systems import RaftDjango


def memory(system: RaftDjango) -> int:
    """The most that one raftnode has ever used, in MiB."""
    texts = [Path(f"/proc/{each.pid}/status").read_text() for each in system.processes.values()]
    return (
        max(int(match[1]) for text in texts if (match := re.search(r"VmHWM:\s+(\d+)", text))) >> 10
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.files", description=__doc__)
    parser.add_argument("sizes", type=int, nargs="+", metavar="MIB")
    print("| MiB | command | s | longest wait of a write, s | memory of a raftnode, MiB |")
    print("|---|---|---|---|---|")
    for size in parser.parse_args().sizes:
        folder = Path(tempfile.mkdtemp(prefix="raftdjango-bench-"))
        with contextlib.ExitStack() as stack:
            stack.callback(shutil.rmtree, folder, ignore_errors=True)
            system = RaftDjango(folder)
            stack.callback(system.stop)
            system.start()
            file = folder / "file.sqlite3"
            raftctl(system, "backup", str(file))
            fill(file, size)
            for arguments in (["restore", str(file), "--yes"], ["backup", str(file)], ["verify"]):
                with ThreadPoolExecutor() as pool:
                    writes = pool.submit(write, system, "create", 0, 15 + size / 6)
                    time.sleep(3)
                    seconds = raftctl(system, *arguments)
                    longest = max(latency for _, latency in writes.result())
                facts = f"{seconds:.1f} | {longest:.1f} | {memory(system)}"
                print(f"| {size:,} | `{arguments[0]}` | {facts} |", flush=True)


if __name__ == "__main__":
    main()
