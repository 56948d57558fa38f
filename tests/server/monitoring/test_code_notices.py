"""Notices about the sites' code, and the decoding of what sites report about it."""

import pytest
from foedus.errors import ProtocolError
from foedus.protos.fields import from_pb
from foedus.protos.messages import TaskCode
from foedus.protos.v1 import session_pb2
from foedus.server.monitoring.notice_sources.code import check_code
from foedus.server.storage.site_code import CodePeriod


def period(round=1, digit="a", **libraries):
    return CodePeriod(round, TaskCode(digit * 64, tuple(sorted(libraries.items()))))


def test_equal_sites_get_no_notice():
    sites = {"anna": [period(torch="2.6.0+cpu", peft="0.17.0")], "bert": [period(3, torch="2.6.0+cu124")]}
    assert list(check_code(sites)) == []


def test_a_library_that_differs_or_changes_is_named():
    sites = {site: [period(torch="2.6.0")] for site in ("anna", "bert", "carl")}
    sites["bert"].append(period(7, torch="2.9.1"))
    assert {notice.code: notice.text.partition(": ")[2] for notice in check_code(sites)} == {
        "libraries_differ": "torch 2.9.1 at bert, 2.6.0 at anna, carl.",
        "libraries_changed": "torch from 2.6.0 to 2.9.1 in round 7 at bert.",
    }


def test_notices_stay_short():
    sites = {f"site-{n}": [period(round, f"{(n + round) % 16:x}") for round in range(1, 50)] for n in range(200)}
    assert [len(notice.text) < 1000 for notice in check_code(sites)] == [True, True]


def test_only_versions_of_known_libraries_are_decoded():
    libraries = {"torch": "2.6.0", "numpy": "2\x1b[2J<b>", "peft": "1" * 99, "<script>": "1.0"}
    assert from_pb(TaskCode, session_pb2.TaskCode(sha256="a" * 64, libraries=libraries)).libraries == (
        ("torch", "2.6.0"),
    )
    with pytest.raises(ProtocolError):
        from_pb(TaskCode, session_pb2.TaskCode(sha256="<b>"))
