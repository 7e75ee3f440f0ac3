"""Errors of the journal."""

from __future__ import annotations


class JournalError(Exception):
    """Base of all journal errors."""


class JournalBusy(JournalError):
    """Another live process owns this run folder's journal."""


class JournalFenced(JournalError):
    """Another process took the journal over; this one must stop writing."""


class JournalCorrupt(JournalError):
    """The database is damaged or is not a journal, or a batch's file is damaged or missing."""


class JournalWriteError(JournalError):
    """The disk is full, read-only, failing or without locks, and the journal is unchanged. Under
    `torchtitan run`, a full or read-only disk pauses the job instead."""


class JournalStateError(JournalError):
    """The request conflicts with the state of the prompt group, batch or commit that it names."""
