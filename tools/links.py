"""Fails if a page of the book links to a missing file or heading. External links are not checked."""

import pathlib
import sys
import urllib.parse
from html.parser import HTMLParser


class Page(HTMLParser):
    """The outgoing links and the anchors of one HTML page."""

    def __init__(self, path):
        super().__init__()
        self.links, self.ids = set(), set()
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag, attrs):
        for name, value in attrs:
            if name == "id":
                self.ids.add(value)
            elif value and (name, tag) in {("href", "a"), ("src", "img"), ("href", "link")}:
                self.links.add(value)


def broken_links(pages):
    for path, page in pages.items():
        for link in page.links:
            url = urllib.parse.urlsplit(link)
            if url.scheme or url.netloc:
                continue
            target = (path.parent / urllib.parse.unquote(url.path)).resolve() if url.path else path
            target = target / "index.html" if target.is_dir() and (target / "index.html").exists() else target
            heading = urllib.parse.unquote(url.fragment)
            if not target.exists() or heading and target in pages and heading not in pages[target].ids:
                yield f"{path.name} links to {link}, which does not exist"


book = pathlib.Path(sys.argv[1]).resolve()
# print.html repeats all pages with rewritten links, so skip it.
pages = {path: Page(path) for path in book.rglob("*.html") if path.name not in {"print.html", "toc.html"}}
assert len(pages) > 20, f"{book} has too few pages to be the rendered book"
errors = sorted(broken_links(pages))
print("\n".join(errors), file=sys.stderr)
sys.exit(1 if errors else 0)
