"""A real browser for the tests of the live page: Playwright with the machine's Chromium."""

import os
import shutil
from contextlib import contextmanager
from pathlib import Path

import pytest
from playwright.sync_api import expect, sync_playwright

expect.set_options(timeout=60_000)
CHROMIUM = next(
    filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), ""
)
MARKS = [pytest.mark.extended, pytest.mark.skipif(not CHROMIUM, reason="no Chromium is installed")]
# If set, a screenshot of each test is saved in this folder.
PICTURES = os.environ.get("DYNAMO_RAY_TEST_PICTURES")


@contextmanager
def chromium():
    with sync_playwright() as player:
        started = player.chromium.launch(executable_path=CHROMIUM, args=["--no-proxy-server"])
        try:
            yield started
        finally:
            started.close()


def save_picture(page, name):
    if PICTURES:
        page.screenshot(path=Path(PICTURES, f"{name.replace('/', '-')}.png"), full_page=True)
