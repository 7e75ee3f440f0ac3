"""The text of BENCHMARKS.md: for each benchmark, its method and main figures in words.

Every measured number comes from the result file. A section is a list of paragraphs and tables;
pages.py adds the missed aims, the command, the commit and the hardware.
"""
