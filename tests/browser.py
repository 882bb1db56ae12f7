"""A real browser without a window, for the pages that this project makes."""

import os
import re
import shutil
import signal
import subprocess
from contextlib import contextmanager

import pytest

_FOUND = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
needs_a_browser = pytest.mark.skipif(_FOUND is None, reason="no Chromium or Chrome is installed here")


def _command(folder):
    words = [_FOUND, "--headless=new", "--disable-gpu", f"--user-data-dir={folder}/profile"]
    words += ["--no-first-run", "--disable-background-networking", "--disable-component-update"]
    words += ["--disable-sync", "--disable-quic"]
    words += ["--no-sandbox"] if os.geteuid() == 0 else []  # as root it does not start with one
    return words


def opened(url, folder):
    """(what the page has become after its scripts ran, what stands in the console)"""
    words = [*_command(folder), "--enable-logging=stderr", "--virtual-time-budget=20000", "--dump-dom", url]
    ran = subprocess.run(words, capture_output=True, text=True, timeout=300)
    return ran.stdout, re.findall(r".*CONSOLE.*", ran.stderr)


@contextmanager
def kept_open(url, folder):
    """Show the page in real time. ``opened`` does not wait for a page's workers."""
    browser = subprocess.Popen([*_command(folder), url], start_new_session=True)
    try:
        yield
    finally:
        os.killpg(browser.pid, signal.SIGKILL)
        browser.wait()
