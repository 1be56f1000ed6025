"""The manual builds into a site that has every page, working links and search."""

import shutil
import subprocess
import tomllib
from html.parser import HTMLParser
from urllib.parse import unquote, urlsplit

import pytest
from harness import ROOT
from playwright.sync_api import expect, sync_playwright

pytestmark = pytest.mark.long

DOCS = ROOT / "docs"
REDIRECTS = tomllib.loads((ROOT / "book.toml").read_text())["output"]["html"]["redirect"]


class Page(HTMLParser):
    """The anchors and links of an HTML file."""

    def __init__(self, path):
        super().__init__()
        self.anchors, self.links = set(), set()
        self.feed(path.read_text())

    def handle_starttag(self, tag, attributes):
        self.anchors.update(value for name, value in attributes if name == "id")
        self.links.update(value for name, value in attributes if name in ("href", "src") and tag != "base")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    assert shutil.which("mdbook"), "install mdBook 0.5, as .ci/run does"
    directory = tmp_path_factory.mktemp("site")
    done = subprocess.run(["mdbook", "build", "--dest-dir", directory], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0 and "WARN" not in done.stderr, done.stderr
    return directory


def test_every_page_is_in_the_contents_or_redirects(site):
    contents = Page(site / "toc.html").links
    sources = [path.relative_to(DOCS) for path in DOCS.rglob("*.md") if path.name != "SUMMARY.md"]
    addresses = [str(path.with_suffix(".html")).replace("README", "index") for path in sources]
    assert "start/concepts.html" in addresses
    missing = [address for address in addresses if address not in contents and f"/{address}" not in REDIRECTS]
    assert not missing, "add these to docs/SUMMARY.md"
    assert all((site / address).exists() for address in addresses)


def test_links_anchors_and_redirects_resolve(site):
    pages = {path: Page(path) for path in site.rglob("*.html")}
    assert "operate/nodes.html" in pages[site / "operations.html"].links
    links = pages[site / "start/policies.html"].links
    assert any(link.endswith("/repository/examples/leader_election.py.html") for link in links)
    broken = []
    for path, page in pages.items():
        for url in map(urlsplit, page.links):
            if url.scheme:
                continue
            target = (path.parent / unquote(url.path)).resolve() if url.path else path
            exists = target.is_file() and target.is_relative_to(site)
            if not exists or (url.fragment and unquote(url.fragment) not in pages[target].anchors):
                broken.append(f"{path.relative_to(site)}: {url.geturl()}")
    assert not broken, "\n".join(sorted(broken))


def test_search_finds_a_page_and_an_old_address_leads_to_its_section(site):
    chromium = shutil.which("chromium")
    assert chromium, "apt-get install chromium"
    with sync_playwright() as playwright:
        flags = ["--disable-gpu", "--disable-background-networking"]
        page = playwright.chromium.launch(executable_path=chromium, args=flags).new_page()
        page.goto(f"{site.as_uri()}/index.html?search=glossary")
        page.locator("#mdbook-searchresults a[href*='start/concepts.html']").first.click()
        expect(page.locator("main h1")).to_have_text("Concepts", timeout=30_000)
        page.goto(f"{site.as_uri()}/operations.html#lost-etcd", wait_until="commit")
        page.wait_for_url("**/operate/nodes.html#lost-etcd")
