"""Which failures of a reward are waits, and which count against a response. Time is virtual."""

import asyncio
import itertools
import random
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest
from torchtitan_rl_ft.plugins.network import Contact
from torchtitan_rl_ft.rewards.culprits import GroupScoring

from torchtitan_rl_ft.plugins import outages
from torchtitan_rl_ft.rewards.scores import Score

JUDGE = ("judge:443",)
ANSWERED = Contact(JUDGE, 200)
NO_SCORE = "raised KeyError: 'score' (mine.py:3)"
TIMED_OUT = "timed out after 10 s (rl.reward_timeout_s)"

REFUSED = Score.failed("raised OSError: refused (client.py:7)", Contact(JUDGE, unreachable=True))
HTTP_404, HTTP_429, HTTP_500 = (Score.failed(NO_SCORE, Contact(JUDGE, s)) for s in (404, 429, 500))
HUNG = Score.failed(TIMED_OUT, Contact(JUDGE, unanswered=True), hung=True)
LATE = Score.failed("raised TimeoutError:  (mine.py:5)", Contact(JUDGE, unanswered=True))
OPAQUE = Score.failed(NO_SCORE, ANSWERED)  # HTTP 200, with an error in the body
UNSEEN = Score.failed("raised ConnectionError: away (mine.py:8)", Contact(unanswered=True))
WRONG = Score.failed("raised AssertionError:  (mine.py:4)", ANSWERED)
MALFORMED = Score.failed("raised ValueError: not a number (mine.py:9)", Contact())
LOOPS = Score.failed(TIMED_OUT, Contact(), hung=True)
SKIPS = Score(0)  # an answer for which the reward asks no service
ELSEWHERE = Score(0, contact=Contact(("other:443",), 200))

each_form = pytest.mark.parametrize("form", ["each", "together"])


class Job:
    """A response is the reward that the judge gives it, or the result of its call."""

    def __init__(self, loop):
        self.loop, self.now_s, self.prompts = loop, 0.0, itertools.count()
        self.warnings, self.faults, self.calls, self.service = [], [], Counter(), lambda: None
        self.outages = outages.Outages(400, 16, self.warnings.append, self.report)
        self.has_cache = False

    def report(self, name, cause, lasted_s):
        self.faults.append(lasted_s)

    def away(self, error, seconds, after_s=0):
        from_s = self.now_s + after_s
        self.service = lambda: error if from_s <= self.now_s < from_s + seconds else None

    def batch(self, groups, form="each"):
        async def every():
            scored = (self.group(each, i, form) for i, each in enumerate(groups))
            return await asyncio.gather(*scored)

        began_s, found = self.now_s, self.loop.run_until_complete(every())
        self.took_s = self.now_s - began_s
        assert not self.outages.waits and not self.outages.callers
        return [[s.cause if s.error else s.value for s in group] for group in found]

    async def group(self, responses, generation_s, form):
        prompt, cache = next(self.prompts), {}

        def one(i):
            if isinstance(responses[i], Score):
                return responses[i]
            found = cache.get(i) or self.service() or Score(responses[i], contact=ANSWERED)
            if self.has_cache and not found.error:
                cache[i] = Score(found.value)
            return found

        async def score(positions):
            self.calls.update((prompt, i) for i in positions)
            found = list(map(one, positions))
            await asyncio.sleep(10 if any(s.error == TIMED_OUT for s in found) else 0.01)
            if form == "each":
                return found
            errors = [each for each in found if each.error]
            contact = max((each.contact for each in found), key=lambda each: each.used)
            return errors[:1] * len(found) or [replace(each, contact=contact) for each in found]

        with self.outages.expecting():
            await asyncio.sleep(generation_s)
        scoring = GroupScoring(score, self.outages, "f", prompt, 3, self.now_s)
        return await getattr(scoring, form)(len(responses))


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
OUTAGES = [REFUSED, HTTP_404, HTTP_429, HTTP_500, HUNG, LATE, OPAQUE, UNSEEN]


def scored(groups, cause="response"):
    def result(response):
        if not isinstance(response, Score):
            return response
        return cause if response.error else response.value

    return [list(map(result, group)) for group in groups]


@each_form
@pytest.mark.parametrize("error", OUTAGES)
def test_an_outage_of_minutes_only_costs_time(job, form, error):
    groups = [[1, MALFORMED, 0], [1, SKIPS, ELSEWHERE], [0, 1, 1]]
    for count, seconds in ((1, 60), (2, 320)):
        job.batch(groups * 2, form)
        job.away(error, seconds)
        assert job.batch(groups, form) == scored(groups) and 0 < job.took_s - seconds < 40
        assert len(job.faults) == 2 * count and job.faults[-2] is None
        assert job.faults[-1] > seconds - 30
    assert 3 <= len(job.warnings) <= 30 and error.error in job.warnings[0]


@each_form
@pytest.mark.parametrize("error", OUTAGES[:-1])
def test_an_outage_that_meets_only_the_last_answer_costs_time_too(job, form, error):
    job.away(error, 320, after_s=3.5)
    assert job.batch([*GOOD, [SKIPS, 1]], form) == [*GOOD, [0, 1]] and job.took_s > 320


@pytest.mark.parametrize("error", OUTAGES)
def test_a_lone_first_call_waits_too(job, error):
    job.away(error, 60)
    assert job.batch([[1]]) == [[1]]


def test_waiting_calls_take_turns(job):
    job.away(REFUSED, 60)
    job.batch([[1] * 64])
    assert job.calls.total() < 2 * 64 + 25


@each_form
def test_a_rate_limit_is_waited_for_as_long_as_some_calls_get_through(job, form):
    used = Counter()

    def one_in_30_s():
        used[job.now_s // 30] += 1
        return HTTP_429 if used[job.now_s // 30] > 1 else None

    job.service = one_in_30_s
    assert job.batch(GOOD, form) == GOOD and job.took_s > 300


@each_form
@pytest.mark.parametrize("error", [HTTP_500, OPAQUE])
def test_a_service_that_fails_at_random_gets_no_answer_blamed(job, form, error):
    draw = random.Random(0).random
    job.service = lambda: error if draw() < 0.1 else None
    found = [reward for _ in range(30) for group in job.batch(GOOD, form) for reward in group]
    assert "response" not in found and found.count("service") <= 2 and not job.faults


@each_form
@pytest.mark.parametrize("error", [MALFORMED, WRONG])
@pytest.mark.parametrize("share", [0.05, 0.5, 0.9])
def test_errors_of_the_rewards_own_are_scored_even_if_they_come_last(job, form, error, share):
    draw = random.Random(0).random
    job.batch(GOOD, form)
    for _ in range(30):
        groups = [[error if draw() < share else 1 for _ in range(4)] for _ in range(4)]
        groups.sort(key=lambda group: group.count(error))
        assert job.batch(groups, form) == scored(groups) and job.took_s < 7
    assert not job.warnings


def test_a_local_failure_is_never_waited_for(job):
    job.batch(GOOD * 9)
    assert job.batch([[MALFORMED] * 4] * 4) == [["response"] * 4] * 4 and job.took_s < 4


@pytest.mark.parametrize(
    ("error", "tries"), [(MALFORMED, 3), (LOOPS, 3), (Score(None, {}, "ended", "response"), 1)]
)
def test_only_the_failed_call_is_repeated(job, error, tries):
    assert job.batch([[1, error, 0]]) == [[1, "response", 0]]
    assert list(job.calls.values()) == [1, tries, 1]


def test_a_usual_hang_is_not_repeated(job):
    for _ in range(2):
        assert job.batch([[1, LOOPS, 0]]) == [[1, "response", 0]]
    assert job.calls[1, 1] == 1


@each_form
@pytest.mark.parametrize("error", [HTTP_404, HTTP_500, LATE, REFUSED])
def test_errors_of_a_healthy_service_cost_seconds_and_are_unscored(job, form, error):
    for groups in ([[1, error, 0, error]] * 4, [*GOOD, [1, error], [error] * 4]):
        assert job.batch(groups, form) == scored(groups, "service") and job.took_s < 10
    assert not job.warnings and not job.faults


@pytest.mark.parametrize(
    ("error", "cause"), [(HTTP_500, "service"), (UNSEEN, "service"), (WRONG, "response")]
)
def test_a_last_failure_without_a_control_costs_seconds_too(job, error, cause):
    job.has_cache, groups = True, [*GOOD, [1, error]]
    assert job.batch(groups) == scored(groups, cause) and job.took_s < 20 and not job.faults


@pytest.mark.parametrize("error", [HTTP_500, OPAQUE])
def test_a_cache_hides_no_outage(job, error):
    job.has_cache = True
    job.batch(GOOD)
    job.away(error, 320)
    assert job.batch(GOOD) == GOOD


@each_form
@pytest.mark.parametrize("error", OUTAGES)
def test_a_service_that_stays_away_ends_the_job(job, form, error):
    groups = [[1, 1, 1, SKIPS]] * 4
    job.batch(groups, form)
    job.away(error, 9999)
    with pytest.raises(outages.ServiceDown, match="f was unavailable for 400 s.*catch it"):
        job.batch(groups, form)
    assert 400 < job.now_s < 480


def test_an_error_that_meets_every_call_from_the_start_is_waited_for_once(job):
    groups = [[WRONG, SKIPS]] * 4
    for wait_s in (90, 0, 0):
        assert job.batch(groups) == scored(groups, "service") and wait_s < job.took_s < wait_s + 5
    assert job.batch([*groups, [1]]) == [*scored(groups), [1]]


@each_form
def test_a_gateway_that_answers_old_requests_from_its_cache_hides_no_outage(job, form):
    job.batch(GOOD, form)
    first = next(job.prompts)

    async def group(prompt):
        async def score(positions):
            await asyncio.sleep(0.01)
            return [HTTP_500 if job.now_s < 200 else Score(1, contact=ANSWERED)] * len(positions)

        return await getattr(GroupScoring(score, job.outages, "f", prompt, 3, job.now_s), form)(4)

    async def batch():
        return await asyncio.gather(*map(group, range(first, first + 4)))

    found = job.loop.run_until_complete(batch())
    assert [each.value for group in found for each in group] == [1] * 16 and job.faults


def test_sandboxes_with_their_own_addresses_count_as_one_service(job):
    ports = itertools.count()

    async def score(positions):
        await asyncio.sleep(0.01)
        results = (WRONG if i % 2 else Score(1) for i in positions)
        return [replace(r, contact=Contact((f"box:{next(ports)}",), 200)) for r in results]

    async def batch():
        groups = (GroupScoring(score, job.outages, "f", n, 3, job.now_s) for n in range(4))
        return await asyncio.gather(*(group.each(4) for group in groups))

    found = job.loop.run_until_complete(batch())
    assert [each.cause for group in found for each in group] == ["", "response"] * 8
    assert job.now_s < 10


def test_a_call_that_queues_behind_hanging_requests_waits_with_them(job):
    assert job.batch([[1, LOOPS]]) == [[1, "response"]]
    job.service = lambda: next(errors) if job.now_s < 300 else None
    errors = itertools.cycle([LOOPS, LOOPS, HUNG, HUNG])
    assert job.batch(GOOD) == GOOD


def test_a_loop_beside_one_slow_request_is_still_the_models(job):
    job.batch(GOOD)
    job.away(HUNG, 1)
    assert job.batch([[LOOPS, 1, LOOPS]]) == [["response", 1, "response"]]


def test_calls_that_are_still_to_come_are_awaited_without_a_fault(job):
    groups = [[WRONG], *[[SKIPS]] * 40, [1], [1]]
    assert job.batch(groups) == scored(groups) and not job.faults and not job.warnings


def scoring(job, score):
    return GroupScoring(score, job.outages, "f", 0, 3, job.now_s)


def test_a_function_that_compares_responses_gets_the_working_ones_together(job):
    async def score(positions):
        return [MALFORMED if 1 in positions else Score(len(positions))] * len(positions)

    found = job.loop.run_until_complete(scoring(job, score).together(4))
    assert [each.value for each in found] == [3, None, 3, 3]


@pytest.mark.parametrize(
    ("error", "reward"),
    [
        *((error, None) for error in (HTTP_500, WRONG, UNSEEN)),
        *((error, 1) for error in (HTTP_429, replace(UNSEEN, error="raised RateLimitError: "))),
    ],
)
def test_only_a_rate_limit_leaves_the_scores_of_single_responses(job, error, reward):
    async def score(positions):
        return [Score(1, contact=ANSWERED) if len(positions) == 1 else error] * len(positions)

    found = job.loop.run_until_complete(scoring(job, score).together(4))
    assert [(each.value, each.cause == "response") for each in found] == [(reward, False)] * 4
    assert any("got alone" in text for text in job.warnings) == bool(reward)


@pytest.mark.parametrize("refusal", [MALFORMED, WRONG])
def test_a_function_that_refuses_a_group_of_one_waits_as_a_group(job, refusal):
    async def score(positions):
        result = refusal if len(positions) == 1 else Score(1, contact=ANSWERED)
        if result.contact.used:
            result = job.service() or result
        return [result] * len(positions)

    job.away(HTTP_500, 200)
    found = job.loop.run_until_complete(scoring(job, score).together(4))
    assert [each.value for each in found] == [1] * 4
