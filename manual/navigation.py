"""A Sphinx extension that makes the sidebar from the lists in docs/index.md. Sphinx then warns of
any page that the index leaves out."""

from __future__ import annotations

from sphinx.application import Sphinx

from manual.pages import contents


def setup(app: Sphinx) -> dict[str, bool]:
    app.connect("source-read", _add_toctrees)
    app.connect("build-finished", _write_entry_page)
    return {"parallel_read_safe": True}


def _add_toctrees(app: Sphinx, name: str, source: list[str]) -> None:
    if name != app.config.root_doc:
        return
    for caption, pages in contents(source[0]).items():
        entries = "".join(f"{title} </{page}>\n" for title, page in pages)
        source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{entries}```\n"


def _write_entry_page(app: Sphinx, error: Exception | None) -> None:
    """A web server looks for index.html at the top of the site."""
    if error is None:
        url = app.builder.get_target_uri(app.config.root_doc)
        (app.outdir / "index.html").write_text(
            f'<!doctype html><meta http-equiv="refresh" content="0; url={url}">'
            f'<title>{app.config.project}</title><a href="{url}">Contents</a>\n'
        )
