"""The text of BENCHMARKS.md, with one module for each of its four questions.

A section is a function from result files to paragraphs and tables. Every measured number comes from
those files, so write sentences that stay true however a measurement turns out. contents.py orders
the sections, and pages.py adds the command, the commit and the hardware of each result.
"""
