"""`--as-of` parses common time formats and rejects ambiguous times."""

from __future__ import annotations

import re
import subprocess
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import format_datetime
from importlib.resources import files
from zoneinfo import ZoneInfo

import pytest
from django.conf import global_settings
from django.test import override_settings
from django.utils import formats, translation
from django.utils.http import http_date
from hypothesis import HealthCheck, given
from hypothesis import settings as examples
from hypothesis import strategies as st

from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.text import times
from raftdjango.ops.text.times import format_time, parse_index, parse_time

pytestmark = pytest.mark.extended


def ms(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


NOW = ms("2026-12-26 15:00+01:00")


@pytest.fixture(autouse=True)
def berlin(settings, monkeypatch) -> None:
    settings.TIME_ZONE = "Europe/Berlin"
    monkeypatch.setattr(times, "MACHINE_ZONE", files("tzdata") / "zoneinfo/Europe/Berlin")


@pytest.mark.parametrize(
    ("typed", "understood"),
    [
        ("14:02", "2026-12-26 14:02:00+01:00"),
        (" 9:05:59 ", "2026-12-26 09:05:59+01:00"),
        ("14:02:59.25", "2026-12-26 14:02:59.250+01:00"),
        ("2:02 PM", "2026-12-26 14:02:00+01:00"),
        ("12:30am", "2026-12-26 00:30:00+01:00"),
        ("Yesterday 23:50", "2026-12-25 23:50:00+01:00"),
        ("today", "2026-12-26 00:00:00+01:00"),
        ("2026-12-24", "2026-12-24 00:00:00+01:00"),
        ("2026-07-01 14:02", "2026-07-01 14:02:00+02:00"),
        ("2026-12-26T13:02:00Z", "2026-12-26 14:02:00+01:00"),
        ("2026-12-26T08:02-0500", "2026-12-26 14:02:00+01:00"),
        ("2026-12-26 18:32:00.000123+05:30", "2026-12-26 14:02:00+01:00"),
        ("13:02 utc", "2026-12-26 14:02:00+01:00"),
        ("08:02 America/New_York", "2026-12-26 14:02:00+01:00"),
        # It is already the 27th in Auckland.
        ("02:00 Pacific/Auckland", "2026-12-26 14:00:00+01:00"),
        ("2026-10-25 02:30 CEST", "2026-10-25 02:30:00+02:00"),
        ("2026-10-25 02:30 CET", "2026-10-25 02:30:00+01:00"),
        ("10 minutes ago", "2026-12-26 14:50:00+01:00"),
        ("1h 30m ago", "2026-12-26 13:30:00+01:00"),
        ("10 MINUTES AGO", "2026-12-26 14:50:00+01:00"),
        ("an hour ago", "2026-12-26 14:00:00+01:00"),
        ("1.5 days ago", "2026-12-25 03:00:00+01:00"),
        ("9am", "2026-12-26 09:00:00+01:00"),
        ("noon", "2026-12-26 12:00:00+01:00"),
        ("yesterday at 23:50", "2026-12-25 23:50:00+01:00"),
        ("11 p.m. yesterday", "2026-12-25 23:00:00+01:00"),
        ("Sept. 3, 2026, midnight", "2026-09-03 00:00:00+02:00"),
        ("9:05\u202fPM on December 3rd", "2026-12-03 21:05:00+01:00"),
        ("24.12.2026 09:05", "2026-12-24 09:05:00+01:00"),
        ("24.12. um 9:05 Uhr", "2026-12-24 09:05:00+01:00"),
        ("12/24/26 9:05 pm", "2026-12-24 21:05:00+01:00"),
        ("04/04/2026", "2026-04-04 00:00:00+02:00"),
        ("Fri 03/04/2026 09:05", "2026-04-03 09:05:00+02:00"),
        ("Date: Thu, 24 Dec 2026 03:05:07 -0500 (EST)", "2026-12-24 09:05:07+01:00"),
        ("Thu Dec 24 2026 09:05:07 GMT+0100 (Central European Time)", "2026-12-24 09:05:07+01:00"),
        ("2026-07-01 08:02 EDT", "2026-07-01 14:02:00+02:00"),
        ("@1798099507.5", "2026-12-24 09:05:07.500+01:00"),
        ("now", "2026-12-26 15:00:00+01:00"),
    ],
)
def test_time_is_parsed_and_its_formatted_form_round_trips(typed: str, understood: str) -> None:
    assert format_time(parse_time(typed, NOW)) == understood
    assert parse_time(understood, NOW) == ms(understood)


@pytest.mark.parametrize(
    ("typed", "reason"),
    [
        (
            "15:01",
            r"15:01:00\+01:00, which is in the future\. The current time is 2026-12-26 15:00:00",
        ),
        ("2026-10-25 02:30", r'twice.*02:30:00\+02:00" for the first.*02:30:00\+01:00'),
        ("2026-03-29 02:30", "clocks were set forward"),
        ("Dec 27 09:05:07", "in the future"),
        ("2:30 am, 25 October 2026", "twice"),
        ("March 29, 2026, 2:30 a.m.", "clocks were set forward"),
        *[
            (typed, "is not a recognized time")
            for typed in [
                *["", "at", "25:00", "14:60", "13:00 pm", "2026-02-30 10:00", "13/13/2026"],
                *["14.02", "Sat 14.02", "9.05pm", "12:30 a", "Dec 2026", "Dec 24 14", "Monday 9am"],
                *["Mon, 24 Dec 2026 09:05", "9am 10am", "24.12.2026 9", "Dec 24 2026 09:05 or so"],
                *["Min 04 Jan 2026 09:05:00  CET", "14:02-14:05", "yesterday 09:05-09:15"],
                *["14:02 XYZ", "14:02 CEST", "14:02 Mars/Base", "14:02 ../x", "14:02+99:00"],
                *["3 months ago", "10 minutes", "99999999999 weeks ago", "0001-01-01", "-5"],
                *["1M ago", "1 M ago", "1M2d ago"],
            ]
        ],
    ],
)
def test_invalid_ambiguous_or_future_time_is_rejected(typed: str, reason: str) -> None:
    with pytest.raises(OperationAborted, match=reason):
        parse_time(typed, NOW)


def test_repeated_hour_is_unambiguous_before_its_second_occurrence() -> None:
    assert parse_time("02:30", ms("2026-10-25 02:10+01:00")) == ms("2026-10-25 02:30+02:00")


def test_only_a_whole_number_is_a_log_index() -> None:
    texts = ["1402", "12,345", "14:02", "14,02", "2026-12-26"]
    assert list(map(parse_index, texts)) == [1402, 12345, None, None, None]


def readings(typed: str, now_ms: int = NOW) -> list[str]:
    """Return the interpretations that the error for an ambiguous time suggests."""
    with pytest.raises(OperationAborted, match="Specify which time you mean") as error:
        parse_time(typed, now_ms)
    return re.findall(r'"([^"]+)"', str(error.value))[1:]


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        ("03/04/2026", ["2026-03-04 00:00+01:00", "2026-04-03 00:00+02:00"]),
        ("03.04.2026 9am", ["2026-03-04 09:00+01:00", "2026-04-03 09:00+02:00"]),
        ("25/12/26 14:02", ["2025-12-26 14:02+01:00", "2026-12-25 14:02+01:00"]),
        ("yesterday at midnight", ["2026-12-25 00:00+01:00", "2026-12-26 00:00+01:00"]),
        ("14:02 IST", ["2026-12-26 14:02+05:30", "2026-12-26 14:02+02:00"]),
        ("July 1 08:02 EST", ["2026-07-01 08:02-04:00", "2026-07-01 08:02-05:00"]),
        ("4 listopada 2026", ["2026-10-04 00:00+02:00", "2026-11-04 00:00+01:00"]),
    ],
)
def test_ambiguous_time_error_lists_the_interpretations(typed: str, offered: list[str]) -> None:
    assert [parse_time(reading, NOW) for reading in readings(typed)] == list(map(ms, offered))


def test_future_interpretation_still_makes_a_date_ambiguous() -> None:
    assert len(readings("12/11/2026 23:50", ms("2026-12-11 09:00+01:00"))) == 2


def test_project_language_resolves_only_its_own_date_formats(settings) -> None:
    settings.LANGUAGE_CODE = "pl"
    assert parse_time("03.04.2026", NOW) == ms("2026-04-03 00:00+02:00")
    assert parse_time("4 listopada 2026", NOW) == ms("2026-11-04 00:00+01:00")
    assert len(readings("03/04/2026")) == 2


@pytest.mark.parametrize(
    "typed", ["Dec 24 09:05:07", "2026/12/24 09:05:07", "[Thu Dec 24 09:05:07.000123 2026]"]
)
def test_log_timestamp_is_ambiguous_if_project_and_machine_zones_differ(
    typed: str, settings
) -> None:
    settings.TIME_ZONE = "UTC"
    assert [reading[-6:] for reading in readings(typed)] == ["+01:00", "+00:00"]


def test_date_without_a_year_can_refer_to_last_year() -> None:
    january = ms("2027-01-02 10:00+01:00")
    assert parse_time("Dec 31 23:59:59", january) == ms("2026-12-31 23:59:59+01:00")


@pytest.mark.parametrize(
    "printed",
    [
        *["Tue Mar  3 09:05:07 PM CET 2026", "Tue  3 Mar 21:05:07 CET 2026"],
        *["Di 3. Mär 21:05:07 CET 2026", "mar. 03 mars 2026 21:05:07 CET"],
        *["mar 03 mar 2026 21:05:07 CET", "mar 3 mar 2026, 21:05:07, CET"],
        *["di  3 mrt 2026 21:05:07 CET", "ter 03 mar 2026 21:05:07 CET"],
        *["wto, 3 mar 2026, 21:05:07 CET", "Вт 03 мар 2026 21:05:07 CET"],
        *["2026年  3月  3日 火曜日 21:05:07 CET", "2026年 03月 03日 星期二 21:05:07 CET"],
    ],
)
def test_date_output_in_common_locales_is_parsed(printed: str, settings) -> None:
    settings.TIME_ZONE = "UTC"
    assert parse_time(printed, NOW) == ms("2026-03-03 21:05:07+01:00")


BERLIN = ZoneInfo("Europe/Berlin")
SECONDS = st.integers(ms("2026-01-01 00:00Z") // 1000, NOW // 1000)
ZONES = st.sampled_from(
    [
        "UTC",
        "Europe/Berlin",
        "Europe/London",
        "America/Chicago",
        "America/Sao_Paulo",
        "Asia/Kolkata",
    ]
)
FEW = examples(
    deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow]
)


def check(text: str, second: int, *, is_clear: bool) -> None:
    """Check that the text parses to `second`, or that the error suggests that time."""
    try:
        assert parse_time(text, NOW) == 1000 * second
    except OperationAborted as error:
        offered = re.findall(r'"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d[+-][\d:]+)"', str(error))
        assert 1000 * second in map(ms, offered), error
        assert not is_clear or "twice" in str(error)


@FEW
@given(SECONDS, ZONES)
def test_log_and_header_timestamps_are_parsed(second: int, zone: str) -> None:
    here, there = (datetime.fromtimestamp(second, tzinfo) for tzinfo in (BERLIN, ZoneInfo(zone)))
    for text in [
        f"{there:[%d/%b/%Y:%H:%M:%S %z]}",  # access logs
        f"{there:[%Y-%m-%d %H:%M:%S %z]}",  # gunicorn
        f"{there:%Y-%m-%dT%H:%M:%S%z}",  # journalctl -o short-iso
        f"{there:%a %b %d %H:%M:%S %Y %z}",  # git
        f"{here:%Y/%m/%d %H:%M:%S}",  # nginx error log
        f"{here:[%a %b %d %H:%M:%S.%f %Y]}",  # Apache error log
        f"{here:[%d/%b/%Y %H:%M:%S]}",  # runserver
        f"{here:%B %d, %Y - %X}",  # runserver's startup message
        f"{here:%b %d %H:%M:%S}",  # journalctl
        f"{here.astimezone(UTC):%A, %d-%b-%y %H:%M:%S GMT}",
        format_datetime(there),
        http_date(second),
    ]:
        check(text, second, is_clear=True)
    for order in ("%d.%m.%Y %X", "%d/%m/%Y %X", "%m/%d/%Y %I:%M:%S %p", "%d-%m-%Y %X"):
        check(here.strftime(order), second, is_clear=here.day > 12 or here.day == here.month)
    for order in ("%d.%m.%y %X", "%m/%d/%y %X", "%y-%m-%d %X"):
        check(here.strftime(order), second, is_clear=False)


@examples(FEW, max_examples=15)
@given(SECONDS, ZONES)
def test_date_command_output_is_parsed(second: int, zone: str) -> None:
    for options in ([], ["-R"], ["-u"], ["-Iseconds"], ["--rfc-3339=ns"]):
        command = ["date", "-d", f"@{second}", *options]
        variables = {"TZ": zone, "LC_ALL": "C"}
        text = subprocess.check_output(command, env=variables, text=True)
        check(text, second, is_clear=bool(options) or not re.search("[CI]ST|CDT", text))


@examples(FEW, max_examples=150)
@given(
    SECONDS,
    st.sampled_from([60, 3600, 12 * 3600]),
    st.just("en-us") | st.sampled_from([code for code, _ in global_settings.LANGUAGES]),
)
def test_admin_datetime_format_is_parsed(second: int, unit: int, language: str) -> None:
    second -= (second + 3600) % unit  # Some round times are shown as words, such as "noon".
    with override_settings(LANGUAGE_CODE=language), translation.override(language):
        text = formats.date_format(datetime.fromtimestamp(second, BERLIN), "DATETIME_FORMAT")
        # These translations have one word for two months, or for a.m. and p.m.
        check(text, second, is_clear=language not in {"ast", "hi", "hy"})


@FEW
@given(st.lists(st.sampled_from([*"0129:./-+, T@(", "Dec", "am", "2026", "Z", "UTC", "noon"])))
def test_arbitrary_text_gives_a_past_time_or_an_error(fragments: list[str]) -> None:
    with suppress(OperationAborted):
        assert parse_time("".join(fragments), NOW) <= NOW
