"""Runs at the start of every Python process of a job that `stretching.prepare` has prepared."""

import stretching

stretching.install()
