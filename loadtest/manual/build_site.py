#!/usr/bin/env python3
"""Builds the manual with mdBook, and checks every link of the result.

    build_site.py OUTPUT_DIR

Pages link to files all over the repository. These are staged under their own paths, so that the same links work in the
repository and on the site.
"""

import functools
import html
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote, urlsplit

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
LINK_TARGET = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")


def stage(file: Path, source: Path) -> None:
    """Copies a file, and all files that it links to, from the repository to `source`."""
    copy = source / file.relative_to(ROOT)
    if copy.exists() or not file.is_file():
        return
    copy.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(file, copy)
    if file.suffix == ".md":
        for target in LINK_TARGET.findall(file.read_text()):
            stage((file.parent / target).resolve(), source)


@functools.cache
def anchors(page: Path) -> set[str]:
    return set(re.findall(r' id="([^"]+)"', page.read_text()))


def broken_links(site: Path) -> Iterator[str]:
    for page in sorted(site.rglob("*.html")):
        for link in re.findall(r'<(?:a|img) [^>]*?(?:href|src)="([^"]*)"', page.read_text()):
            url = urlsplit(html.unescape(link))
            if url.scheme:
                continue
            target = (page.parent / unquote(url.path)).resolve() if url.path else page
            if not target.is_file() or (url.fragment and unquote(url.fragment) not in anchors(target)):
                yield f"{page.relative_to(site)}: {link}"


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    site, summary = Path(sys.argv[1]).resolve(), ROOT / "docs/SUMMARY.md"
    if any(site.glob("*")) and not (site / "toc.html").exists():
        sys.exit(f"{site} is not an earlier build, and mdBook would empty it")
    with tempfile.TemporaryDirectory() as directory:
        book = Path(directory)
        stage(summary, book / "src")
        contents = LINK_TARGET.sub(lambda target: os.path.normpath(f"docs/{target[0]}"), summary.read_text())
        (book / "src/SUMMARY.md").write_text(f"{contents}\n[All pages](docs/SUMMARY.md)\n")
        for name in ["book.toml", "site.css"]:
            shutil.copy(HERE / name, book)
        subprocess.run(["mdbook", "build", "--dest-dir", site, book], check=True)
    if broken := list(broken_links(site)):
        sys.exit("\n".join(["broken links:", *broken]))
    print(site / "index.html")


if __name__ == "__main__":
    main()
