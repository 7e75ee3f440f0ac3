"""Which failures of a reward are waits, and which count against a response. Time is virtual."""

import asyncio
import itertools
import random
from collections import Counter
from types import SimpleNamespace

import pytest

from torchtitan_rl_ft.plugins import outages
from torchtitan_rl_ft.rewards.culprits import GroupScoring
from torchtitan_rl_ft.rewards.scores import Score

REFUSED = Score(error="raised ConnectionError: refused (client.py:7)", cause="service")
OPAQUE = Score(error="raised KeyError: 'score' (mine.py:3)")
HUNG = Score(error="timed out after 10 s (rl.reward_timeout_s)", cause="timeout")
LATE = Score(error="raised TimeoutError:  (mine.py:5)")
HTTP_500 = Score(error="raised HTTPError: 500 Server Error (models.py:9)")
MALFORMED = Score(error="raised ValueError: not a number (mine.py:9)")

each_form = pytest.mark.parametrize("form", ["each", "together"])


class Job:
    """A response is its reward, or the failure that it causes."""

    def __init__(self, loop):
        self.loop, self.now_s, self.prompts = loop, 0.0, itertools.count()
        self.warnings, self.calls, self.service = [], Counter(), lambda: None
        self.outages = outages.Outages(300, 90, self.warnings.append)

    def away(self, error, seconds):
        until_s = self.now_s + seconds
        self.service = lambda: error if self.now_s < until_s else None

    def batch(self, groups, form="each"):
        async def every():
            scored = (self.group(each, i, form) for i, each in enumerate(groups))
            return await asyncio.gather(*scored)

        began_s, found = self.now_s, self.loop.run_until_complete(every())
        self.took_s = self.now_s - began_s
        return [[s.cause if s.error else s.value for s in group] for group in found]

    async def group(self, responses, generation_s, form):
        prompt = next(self.prompts)

        async def score(positions):
            self.calls.update((prompt, i) for i in positions)
            shown = [responses[i] for i in positions]
            found = [r if isinstance(r, Score) else self.service() or Score(r) for r in shown]
            await asyncio.sleep(10 if HUNG in found else 0.01)
            errors = [each for each in found if each.error]
            return errors[:1] * len(found) if errors and form == "together" else found

        with self.outages.expecting():
            await asyncio.sleep(generation_s)
        return await getattr(GroupScoring(score, self.outages, "f", prompt, 3), form)(
            len(responses)
        )


@pytest.fixture
def job(monkeypatch):
    def skip(seconds):
        job.now_s += seconds
        assert job.now_s < 1e5
        return []

    def now():
        job.now_s += 1e-7
        return job.now_s

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        job = Job(loop := runner.get_loop())
        loop.time, loop._selector.select = now, skip
        monkeypatch.setattr(outages, "clock", SimpleNamespace(now=now))
        yield job


GOOD = [[1, 0, 1, 0]] * 4


def scored(groups, cause="response"):
    return [[cause if isinstance(r, Score) else r for r in group] for group in groups]


@each_form
@pytest.mark.parametrize("groups", [GOOD, [[1, MALFORMED, 0, 1]] * 4])
@pytest.mark.parametrize("error", [REFUSED, OPAQUE, HUNG, LATE])
def test_every_outage_of_a_minute_only_costs_time(job, form, error, groups):
    for _ in range(3):
        job.batch(groups * 2, form)
        job.away(error, 60)
        assert job.batch(groups, form) == scored(groups) and 60 < job.took_s < 85
    assert 3 <= len(job.warnings) <= 15 and error.error in job.warnings[0]


@pytest.mark.parametrize("error", [REFUSED, HUNG, LATE, HTTP_500])
def test_a_lone_first_call_waits_too(job, error):
    job.away(error, 60)
    assert job.batch([[1]]) == [[1]]


def test_a_busy_server_is_told_from_bad_requests_that_raise_in_the_same_line(job):
    job.batch([[Score(error=REFUSED.error), 1]] * 4)
    answers = iter([REFUSED, None, *[REFUSED] * 9, None])
    job.service = lambda: next(answers)
    assert job.batch([[1, 0]]) == [[1, 0]]


def test_waiting_calls_take_turns(job):
    job.away(REFUSED, 60)
    job.batch([[1] * 64])
    assert job.calls.total() < 2 * 64 + 20


@each_form
def test_a_rate_limit_is_waited_for_as_long_as_some_calls_get_through(job, form):
    used = Counter()

    def one_in_30_s():
        used[job.now_s // 30] += 1
        return REFUSED if used[job.now_s // 30] > 1 else None

    job.service = one_in_30_s
    assert job.batch(GOOD, form) == GOOD and job.took_s > 300


@each_form
@pytest.mark.parametrize("share", [0.05, 0.5, 0.9])
def test_malformed_answers_are_no_outage_even_if_they_come_last(job, form, share):
    draw = random.Random(0).random
    for _ in range(30):
        groups = [[MALFORMED if draw() < share else 1 for _ in range(4)] for _ in range(4)]
        groups.sort(key=lambda group: group.count(MALFORMED))
        assert job.batch(groups, form) == scored(groups) and job.took_s < 5
    assert not job.warnings


@pytest.mark.parametrize(
    ("error", "tries"), [(MALFORMED, 3), (HUNG, 3), (Score(None, {}, "ended", "response"), 1)]
)
def test_only_the_failed_call_is_repeated(job, error, tries):
    assert job.batch([[1, error, 0]]) == [[1, "response", 0]]
    assert list(job.calls.values()) == [1, tries, 1]


@pytest.mark.parametrize(
    ("error", "cause", "wait_s"),
    [(REFUSED, "service", 300), (HTTP_500, "response", 90), (LATE, "response", 0)],
)
def test_answers_that_look_like_an_outage_are_waited_for_once(job, error, cause, wait_s):
    groups = [[1, error, 0, error]] * 4
    assert job.batch(groups) == scored(groups, cause) and wait_s < job.took_s < wait_s + 40
    assert job.batch(groups) == scored(groups, cause) and job.took_s < 5


def test_the_last_answer_of_a_batch_cannot_end_the_job(job):
    assert job.batch([*GOOD, [1, REFUSED]]) == [*GOOD, [1, "service"]]


def test_nor_can_the_last_group_and_the_answer_before_it(job):
    groups = [*GOOD, [1, REFUSED], [REFUSED] * 8]
    assert job.batch(groups) == scored(groups, "service")


def test_answers_that_skip_the_service_hide_no_outage(job):
    job.batch(GOOD)
    job.away(HTTP_500, 60)
    groups = [[1, 1, 1, Score(0)]] * 4
    assert job.batch(groups) == [[1, 1, 1, 0]] * 4
    job.away(REFUSED, 9999)
    with pytest.raises(outages.ServiceDown):
        job.batch(groups)


def test_a_usual_hang_is_not_repeated(job):
    for _ in range(2):
        assert job.batch([[1, HUNG, 0]]) == [[1, "response", 0]]
    assert job.calls[1, 1] == 1


@each_form
def test_a_service_that_stays_away_ends_the_job(job, form):
    job.batch(GOOD, form)
    job.away(REFUSED, 9999)
    with pytest.raises(outages.ServiceDown, match="f was unavailable for 300 s.*refused"):
        job.batch(GOOD, form)
    assert 300 < job.now_s < 320


def test_a_bug_in_mid_run_is_waited_for_once(job):
    job.batch(GOOD * 9)
    job.away(OPAQUE, 9999)
    for wait_s in (90, 0, 0, 0):
        assert job.batch(GOOD) == [["response"] * 4] * 4 and wait_s < job.took_s < wait_s + 30


def test_a_function_that_compares_responses_gets_the_working_ones_together(job):
    async def score(positions):
        return [MALFORMED if 1 in positions else Score(len(positions))] * len(positions)

    found = job.loop.run_until_complete(GroupScoring(score, job.outages, "f", 0, 3).together(4))
    assert [each.value for each in found] == [3, None, 3, 3]
