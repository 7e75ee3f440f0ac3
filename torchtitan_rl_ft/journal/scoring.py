"""Lets rollout ask the trainer groups for log-probs while they wait for a batch."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import dataclass, field

from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.journal.members import Members
from torchtitan_rl_ft.journal.specimens import Origins, Question, Scores, Specimen

RECHECK_S = 0.1
FIRST_WAIT_S, OTHERS_WAIT_S = 30.0, 2.0
"""How long to wait for a group to take a question, while no group is at work."""


class Reviewer:
    """Decides whether the next batch may be trained. This one lets every batch pass."""

    def holds(self, batch_id: int) -> bool:
        """Whether the trainers must keep waiting for this batch."""
        return False

    def origins(self, batch_id: int) -> Origins:
        return Origins()

    def objected(self, batch_id: int, specimens: list[Specimen], excess: str) -> None:
        """The trainers have refused the batch because of these tokens, or because of the
        `excess` of its mean gap over the limit."""


@dataclass
class _Asked:
    question: Question
    version: Version
    everyone: bool
    answers: list[Scores] = field(default_factory=list)
    given: set[str] = field(default_factory=set)  # uuids
    scoring: set[str] = field(default_factory=set)


class Scoring:
    def __init__(
        self, members: Members, any_at_work: Callable[[], bool], wake_members: Callable[[], None]
    ) -> None:
        self._members, self._any_at_work, self.wake_members = members, any_at_work, wake_members
        self._asked: _Asked | None = None
        self._changes = Changes()
        self.reviewer = Reviewer()

    @property
    def is_asking(self) -> bool:
        return self._asked is not None

    def holders(self, version: Version) -> set[str]:
        """The live members that hold `version`, or have not reported since the ledger's start."""
        return {m.uuid for m in self._members if m.alive and m.state in (version, None)}

    async def ask(
        self, specimens: list[Specimen], version: Version, *, everyone: bool = False
    ) -> list[Scores]:
        """The scores of one group that holds `version`, or of each. Empty if there is none. Ask
        one question at a time."""
        asked = self._asked = _Asked(Question(secrets.token_hex(8), specimens), version, everyone)
        self.wake_members()
        clock = self._members.clock
        idle_since_s = clock()
        try:
            while everyone or not asked.answers:
                holders = self.holders(version)
                if not holders - (asked.given - asked.scoring):
                    break
                if self._any_at_work():
                    idle_since_s = clock()
                if clock() - idle_since_s > (OTHERS_WAIT_S if asked.answers else FIRST_WAIT_S):
                    break
                await self._changes.next(RECHECK_S)
        finally:
            self._asked = None
        return asked.answers

    def offer(self, uuid: str, held: Version) -> Question | None:
        """The question for a member that asks for work. None is given while another group is at
        work, which may be reading this one's state, or answering the same question."""
        asked = self._asked
        if asked is None:
            return None
        asked.scoring.discard(uuid)
        wanted = uuid not in asked.given and (asked.everyone or not asked.answers)
        joins = asked.everyone and asked.scoring
        if not wanted or held != asked.version or (self._any_at_work() and not joins):
            return None
        asked.given.add(uuid)
        asked.scoring.add(uuid)
        self._members.set_busy(uuid, True)
        return asked.question

    def answer(self, uuid: str, question_id: str, scores: Scores) -> None:
        asked = self._asked
        if asked is not None and asked.question.id == question_id and uuid in asked.scoring:
            asked.scoring.remove(uuid)
            asked.answers.append(scores)
            self._changes.notify()
