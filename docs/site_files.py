"""A hook of MkDocs that gives the site the layout of the repository, so that the same links work in both.

The pages lie in several folders, and link to examples and to source files, which are copied beside them.
The parts that are made from code are made anew, so the site is never out of date.
"""

import re
import runpy
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parent.parent
DIAGRAMS = runpy.run_path(str(ROOT / "docs/diagrams.py"))
TABLE = re.compile(r"<table>.*?</table>", re.S)
CODE = re.compile(r"(?<=<code>)[^<]+")
LINK = re.compile(r"\]\(([^)#\s:]+)[^):]*\)")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Keep the theme's files, and add whatever can be reached from the README."""
    site = Files(file for file in files if file.src_dir != config.docs_dir)
    reached = [ROOT / "README.md"]
    for path in reached:  # it grows meanwhile
        site.append(File(str(path.relative_to(ROOT)), str(ROOT), config.site_dir, config.use_directory_urls))
        if path.suffix == ".md":
            targets = {(path.parent / link).resolve() for link in LINK.findall(path.read_text("utf-8"))}
            reached += sorted(target for target in targets if target.is_file() and target not in reached)
    return site


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Return the page with its generated blocks made anew. The search lists the written manual first."""
    if page.file.src_uri.startswith("docs/") and Path(page.file.src_uri).name not in DIAGRAMS["APPENDICES"]:
        page.meta["search"] = {"boost": 4}
    if page.is_homepage:
        page.meta["hide"] = ["navigation"]  # it would list only this page
    has_blocks = ROOT / page.file.src_uri in DIAGRAMS["pages"]()
    return DIAGRAMS["renewed"](markdown) if has_blocks else markdown


def on_page_content(html: str, **_: object) -> str:
    """Let the code in tables break only between its words."""
    return TABLE.sub(lambda table: CODE.sub(_whole_words, table[0]), html)


def _whole_words(code: re.Match[str]) -> str:
    # GitHub needs a backslash before a bar in a table, but MkDocs would show it.
    text = code[0].replace("\\|", "|")
    return re.sub(r"[^\s|]+\|?", r'<span style="white-space: nowrap">\g<0></span><wbr>', text)
