"""At a limit, an agent gets back the time for which a frozen group keeps it waiting."""

import threading
from unittest import mock

from support import scripted_agents
from support.scripted_agents import ASK, ROW, client

from torchtitan_rl_ft.task.environments import asides
from torchtitan_rl_ft.task.environments.asking import Asking
from torchtitan_rl_ft.task.environments.exchanges import Exchanges
from torchtitan_rl_ft.task.environments.openai_format import Request

load = scripted_agents.load


def test_only_waits_are_counted(monkeypatch):
    clock, settings = mock.Mock(), Asking()
    clock.monotonic.return_value, settings.ticket = 100, mock.Mock()
    own = asides.Asides(settings, Exchanges())

    def put(*_):
        clock.monotonic.return_value += 60
        assert own.waited_s() == 60
        return '{"prompt_tokens": 7}'

    monkeypatch.setattr(asides, "time", clock)
    monkeypatch.setattr(asides, "put", put)
    assert own.count("", Request.parse({"messages": [ASK]})) == 7
    clock.monotonic.return_value += 5
    assert own.waited_s() == 60


def test_a_wait_extends_the_time_for_scoring(load, monkeypatch):
    extended, readings = threading.Event(), iter([0, 60])

    def play(base_url, api_key):
        client(base_url, api_key).chat.completions.create(model="policy", messages=[ASK])
        return float(extended.wait(60))

    def waited_s(_):
        if reading := next(readings):
            extended.set()
        return reading

    monkeypatch.setattr(Exchanges, "wait_for_client", lambda *_: None)  # its patience is over
    monkeypatch.setattr(asides.Asides, "waited_s", waited_s)
    env = load(play)
    env.reset(ROW, 0)
    assert env.get_reward() == 1
