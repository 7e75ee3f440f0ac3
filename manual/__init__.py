"""Generates the reference pages of docs/, and builds the manual as a site. It is not installed.

pages.py        which pages there are, and which are generated (`make docs-update`)
commands.py     the page of the commands
python_api.py   the page of the Python API, from python_api.template and source_names.py
conf.py         Sphinx's settings (`make docs`), with three extensions:
navigation.py   the sidebar, from docs/index.md
file_links.py   pages for the source and result files that the manual links to
key_search.py   search results that lead to a key's row
"""
