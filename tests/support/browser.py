"""Headless Chromium, kept off the network."""

from __future__ import annotations

import os
import shutil
from contextlib import asynccontextmanager

import pytest

FLAGS = [
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
    "--no-first-run",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]


def find_chromium():
    """Return the browser's path. Without one, skip the test, or fail it if REQUIRE_CHROMIUM is set."""
    if path := shutil.which("chromium"):
        return path
    return (pytest.fail if os.environ.get("REQUIRE_CHROMIUM") else pytest.skip)("no chromium on PATH: make chromium")


@asynccontextmanager
async def open_page():
    """Yield a page. A script error, a dialog or a violation of the content policy fails the test."""
    from playwright.async_api import async_playwright, expect

    path, problems = find_chromium(), []
    expect.set_options(timeout=60_000)
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=path, args=FLAGS)
        page = await browser.new_page()
        page.set_default_timeout(60_000)
        page.on("pageerror", problems.append)
        page.on("dialog", problems.append)
        # Chromium also logs each 401 and 503, which some tests cause.
        page.on("console", lambda line: line.text.startswith("Failed to load resource") or problems.append(line.text))
        try:
            yield page
        finally:
            await browser.close()
    assert not problems, [getattr(problem, "stack", problem) for problem in problems]
