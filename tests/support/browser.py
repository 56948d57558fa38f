"""Headless Chromium and Firefox, kept off the network."""

from __future__ import annotations

import asyncio
import base64
import os
import shutil
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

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
PREFERENCES = {  # geckodriver's profile turns off Firefox's other background services
    "app.normandy.enabled": False,
    "app.update.auto": False,
    "app.update.disabledForTesting": True,
    "datareporting.healthreport.uploadEnabled": False,
    "datareporting.policy.dataSubmissionEnabled": False,
    "dom.ipc.processPrelaunch.enabled": False,
    "extensions.update.enabled": False,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "network.dns.disabled": True,
    "toolkit.telemetry.enabled": False,
    "toolkit.telemetry.unified": False,
}
LAPTOP = {"width": 1280, "height": 720}
TIME_ZONE = "Asia/Kathmandu"  # of both browsers, 5 h 45 min ahead of UTC all year
PROGRAMS = Path(__file__).resolve().parents[2] / "build" / "geckodriver" / "bin"


def find_program(*names):
    """Return the path of the first that exists. Otherwise skip the test, or fail it if REQUIRE_BROWSERS is set."""
    for name in names:
        if path := shutil.which(name) or shutil.which(name, path=PROGRAMS):
            return path
    return (pytest.fail if os.environ.get("REQUIRE_BROWSERS") else pytest.skip)(f"no {names[0]}: make browsers")


@asynccontextmanager
async def open_page():
    """Yield a page of Chromium. A script error, a dialog or a violation of the content policy fails the test."""
    from playwright.async_api import async_playwright, expect

    path, problems = find_program("chromium"), []
    expect.set_options(timeout=60_000)
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=path, args=FLAGS)
        page = await browser.new_page(viewport=LAPTOP, timezone_id=TIME_ZONE)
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


@contextmanager
def open_firefox():
    """Yield a page of Firefox. Playwright drives only its own build, or one that is newer than Debian's."""
    from selenium import webdriver

    options = webdriver.FirefoxOptions()
    options.binary_location = find_program("firefox-esr", "firefox")
    options.enable_bidi = True
    options.add_argument("-headless")
    for name, value in PREFERENCES.items():
        options.set_preference(name, value)
    # With the driver's path, Selenium neither downloads anything nor reports its use.
    service = webdriver.FirefoxService(find_program("geckodriver"), env=os.environ | {"TZ": TIME_ZONE})
    with webdriver.Firefox(options, service) as driver:
        driver.implicitly_wait(60)
        driver.browsing_context.set_viewport(context=driver.current_window_handle, viewport=LAPTOP)
        page = FirefoxPage(driver)
        driver.script.add_javascript_error_handler(lambda error: page.problems.append(error.text))
        yield page


class FirefoxPage:
    """The methods of Playwright's page that the tests for both browsers use. Selectors are CSS."""

    def __init__(self, driver):
        self.driver, self.problems = driver, []

    async def goto(self, url):
        await asyncio.to_thread(self.driver.get, url)

    async def evaluate(self, function, argument=None):
        return await asyncio.to_thread(self.driver.execute_script, f"return ({function})(arguments[0])", argument)

    async def click(self, selector):
        await asyncio.to_thread(lambda: self._find(selector).click())

    async def dblclick(self, selector):
        from selenium.webdriver import ActionChains

        await asyncio.to_thread(lambda: ActionChains(self.driver).double_click(self._find(selector)).perform())

    async def fill(self, selector, text):
        await asyncio.to_thread(lambda: self._find(selector).clear())
        await asyncio.to_thread(lambda: self._find(selector).send_keys(text))

    async def pdf(self):
        return base64.b64decode(await asyncio.to_thread(self.driver.print_page))

    async def screenshot(self, *, path):
        await asyncio.to_thread(self.driver.save_screenshot, str(path))

    def _find(self, selector):
        return self.driver.find_element("css selector", selector)


async def read(page, selector, wanted=""):
    """Wait until an element of either browser shows a text, and return all that it shows."""
    text = None
    try:
        async with asyncio.timeout(60):
            while text is None or wanted not in text:
                await asyncio.sleep(0.05)
                text = await page.evaluate("selector => document.querySelector(selector)?.innerText ?? null", selector)
    except TimeoutError:
        pytest.fail(f"{selector} does not show {wanted!r}, but {text!r}")
    return text
