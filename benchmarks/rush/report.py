"""Present one result as text, and several results as Markdown tables."""

from __future__ import annotations

from dataclasses import replace

from benchmarks.common.tables import figure, markdown, ratio
from benchmarks.rush.results import Result, Summary
from benchmarks.rush.visitors import INTERRUPTED, REFUSED, SERVED, UNANSWERED


def describe(result: Result) -> str:
    rows = _service(result) | _latency(result) | _cluster(result)
    rows["Users at the capacity"] = str(result.calm.users or "")
    rows["Served/s in each tenth"] = " ".join(f"{rate:.0f}" for rate in result.timeline)
    rows["Outcomes"] = f"writes {result.writes.outcomes}, reads {result.reads.outcomes}"
    for role, usage in result.usage.items():
        rows[role.capitalize()] = (
            f"{usage.initial_mib:.0f} to {usage.peak_mib:.0f} MiB, "
            f"{usage.peak_threads} threads, {usage.cores:.2f} cores"
        )
    lines = [f"  {label:28}{value}" for label, value in rows.items() if value]
    return "\n".join([str(result.rush), *lines, ""])


def tables(results: list[Result]) -> str:
    parts = [
        markdown(
            ["Rush", *columns(results[0])],
            [[str(result.rush), *columns(result).values()] for result in results],
        )
        for columns in (_service, _latency, _cluster, _resources)
    ]
    if rows := _lock_ratios(results):
        parts.append(markdown(["Rush", "Lock held, ASGI ÷ WSGI"], rows))
    return "\n\n".join(parts)


def _service(result: Result) -> dict[str, str]:
    known = (SERVED, REFUSED, UNANSWERED, INTERRUPTED)
    return {
        "Capacity/s": figure(result.calm.capacity),
        "Offered/s": figure(result.offered_per_s),
        "Served/s": figure(result.served_per_s),
        "Served ÷ capacity": ratio(result.served_per_s, result.calm.capacity),
        "Requests": str(result.writes.count_except() + result.reads.count_except()),
        "Refused": str(result.count(REFUSED)),
        "Other errors": str(result.writes.count_except(*known) + result.reads.count_except(*known)),
        "Unanswered": str(result.count(UNANSWERED)),
    }


def _latency(result: Result) -> dict[str, str]:
    return {
        "Calm write, ms": figure(result.calm.write_ms),
        "Calm read, ms": figure(result.calm.read_ms),
        "Median write (p95), ms": _median_and_p95(result.writes),
        "Median read (p95), ms": _median_and_p95(result.reads),
        "Median read ÷ calm": ratio(result.reads.median_ms, result.calm.read_ms),
    }


def _median_and_p95(summary: Summary) -> str:
    return f"{figure(summary.median_ms)} ({figure(summary.p95_ms)})" if summary.median_ms else ""


def _cluster(result: Result) -> dict[str, str]:
    normal = "not within the run" if result.normal_after_s is None else f"{result.normal_after_s} s"
    return {
        "Elections": "" if result.elections is None else str(result.elections),
        "Failed health checks": str(result.health_checks.count_except(SERVED, INTERRUPTED)),
        "Lock held, ms": figure(result.held_ms),
        "Normal after": normal if result.rush.fault else "",
        "Interrupted by power cut": str(result.count(INTERRUPTED) or ""),
        "Data": " ".join(result.wrong_data) or "correct",
    }


def _resources(result: Result) -> dict[str, str]:
    cells = {}
    for role in ("web servers", "raftnodes"):
        usage = result.usage.get(role)
        cells[f"Peak MiB of {role}"] = figure(usage.peak_mib) if usage else ""
        cells[f"Peak threads of {role}"] = str(usage.peak_threads) if usage else ""
    return cells


def _lock_ratios(results: list[Result]) -> list[list[str]]:
    held_ms = {result.rush: result.held_ms for result in results}
    rows = [
        [str(rush), ratio(held_ms[rush], held_ms.get(replace(rush, server="wsgi")))]
        for rush in held_ms
        if rush.server == "asgi"
    ]
    return [row for row in rows if row[1]]
