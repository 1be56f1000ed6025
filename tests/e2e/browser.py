"""Headless Chromium, which the tests of a file share because starting it takes seconds of CPU time."""

import os
import shutil
from contextlib import ExitStack

FLAGS = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--no-proxy-server"]


class Browser:
    """Starts with the first page, and again when a page is asked for in another network namespace."""

    def __init__(self):
        self.cleanup = ExitStack()
        self.chromium = None
        self.namespace = None

    def new_page(self, **options):
        """A page that shares no cookies, storage or cache with others."""
        namespace = os.readlink("/proc/thread-self/ns/net")
        if namespace != self.namespace:
            self.close()
            self.start()
            self.namespace = namespace
        return self.chromium.new_page(**options)

    def start(self):
        # Most runs of a single file need no browser, and the import is slow.
        from playwright.sync_api import sync_playwright

        program = shutil.which("chromium")
        assert program, "apt-get install chromium"
        playwright = self.cleanup.enter_context(sync_playwright())
        self.chromium = playwright.chromium.launch(executable_path=program, args=FLAGS)

    def close_pages(self):
        for context in self.chromium.contexts if self.chromium else []:
            context.close()

    def close(self):
        self.cleanup.close()
        self.chromium = None
        self.namespace = None
