"""The weight server: one process per node that keeps policy versions in shared memory.

Trainer ranks write into its images, engines load from them, and servers send them to each other
over UCX. A server only answers requests; serving (serving/policy/) decides what it holds.
"""
