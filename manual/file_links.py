"""A Sphinx extension that shows the text files and folders to which pages link, as a Git host does.
MyST alone offers a file as a download, and cannot link to a folder."""

from __future__ import annotations

import html
from collections.abc import Iterator
from pathlib import Path

from docutils import nodes
from pygments.lexers import find_lexer_class_for_filename
from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.highlighting import PygmentsBridge

_MAX_BYTES = 200_000
_LINKED = "linked_files"


def setup(app: Sphinx) -> dict[str, bool]:
    app.connect("doctree-read", _redirect_links, priority=400)  # before downloads are collected
    app.connect("html-collect-pages", _pages)
    return {"parallel_read_safe": True}


def _is_shown(path: Path) -> bool:
    """Large and binary files stay downloads. MyST resolves Markdown, and reports missing files."""
    if not path.is_file():
        return path.is_dir()
    small = path.stat().st_size <= _MAX_BYTES
    return path.suffix != ".md" and small and b"\0" not in path.read_bytes()


def _page_name(app: Sphinx, path: Path) -> str:
    """Web servers often hide names that start with a dot."""
    return f"files/{path.relative_to(app.srcdir)}".replace("/.", "/dot-")


def _redirect_links(app: Sphinx, tree: nodes.document) -> None:
    name = app.env.docname
    for link in [*tree.findall(addnodes.download_reference), *tree.findall(addnodes.pending_xref)]:
        path = Path(app.env.relfn2path(link["reftarget"], name)[1])
        if link.get("refdomain") != "doc" and _is_shown(path):
            app.env.metadata[name].setdefault(_LINKED, []).append(path)
            url = app.builder.get_relative_uri(name, _page_name(app, path))
            text = link.children[0].children
            link.replace_self(nodes.reference("", "", *text, refuri=url, internal=True))


def _pages(app: Sphinx) -> Iterator[tuple[str, dict[str, str], str]]:
    linked = {path for page in app.env.metadata.values() for path in page.get(_LINKED, ())}
    for path in sorted(linked.union(*map(_files_in, linked))):
        title = html.escape(str(path.relative_to(app.srcdir)))
        body = _listing(app, path) if path.is_dir() else _highlighted(path)
        context = {"title": title, "body": f"<h1>{title}</h1>{body}"}
        yield _page_name(app, path), context, "page.html"


def _files_in(folder: Path) -> list[Path]:
    return sorted(path for path in folder.glob("[!.]*") if path.is_file() and _is_shown(path))


def _listing(app: Sphinx, folder: Path) -> str:
    items = []
    for path in _files_in(folder):
        url = app.builder.get_relative_uri(_page_name(app, folder), _page_name(app, path))
        items.append(f'<li><a href="{url}">{html.escape(path.name)}</a></li>')
    return f"<p>Text files in this folder:</p><ul>{''.join(items)}</ul>"


def _highlighted(path: Path) -> str:
    lexer = find_lexer_class_for_filename(path.name)
    language = lexer.aliases[0] if lexer else "text"
    return PygmentsBridge().highlight_block(path.read_text(encoding="utf-8"), language, force=True)
