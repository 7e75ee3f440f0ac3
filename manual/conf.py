"""Sphinx's settings. The source folder is the checkout, so relative links mean what they do in
Markdown. Neither the build nor the site uses the network."""

from manual.pages import INDEX, ROOT, site_pages
from torchtitan_rl_ft import __version__

project = "torchtitan_rl_ft"
release = __version__
copyright = "the torchtitan_rl_ft authors"

extensions = ["myst_parser", "manual.navigation", "manual.file_links", "manual.key_search"]
root_doc = INDEX.removesuffix(".md")
include_patterns = site_pages()
# Otherwise Sphinx would walk through environments and run folders.
exclude_patterns = sorted(
    {path.name for path in ROOT.iterdir()} - {page.split("/")[0] for page in include_patterns}
)

myst_heading_anchors = 6
highlight_language = "text"
smartquotes = False  # it would turn --option into a dash

html_theme = "furo"
html_title = f"{project} {release}"
html_static_path = ["static"]
html_css_files = ["manual.css"]
html_copy_source = False
html_use_index = False
