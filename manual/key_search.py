"""A Sphinx extension that gives each key's row an anchor, and lists it first in a search for the
key's name."""

from __future__ import annotations

from docutils import nodes
from sphinx.application import Sphinx

from manual.pages import KEYS


def setup(app: Sphinx) -> dict[str, bool]:
    app.connect("doctree-read", _register_keys)
    return {"parallel_read_safe": True}


def _register_keys(app: Sphinx, tree: nodes.document) -> None:
    if f"{app.env.docname}.md" != KEYS:
        return
    for section in tree.findall(nodes.section):
        title = section.children[0].astext()
        if not title.startswith("["):
            continue
        [table] = section.findall(nodes.table)
        table["classes"].append("keys")
        _header, *rows = table.findall(nodes.row)
        for row in rows:
            path = f"{title.strip('[]')}.{next(row.findall(nodes.literal)).astext()}"
            row["ids"].append(path)
            app.env.domains.standard_domain.note_object("confval", path, path, row)
