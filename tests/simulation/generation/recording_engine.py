"""The placement benchmark's engine, with faults, and with a record of every token."""

import asyncio
import contextvars

import record_kinds

from benchmarks.placement.engine import ModelledEngine
from simulation.generation.calls import CALL, Stint
from torchtitan_rl_ft.serving.engines.client import EngineRefused, EngineTimeout, EngineUnreachable
from torchtitan_rl_ft.serving.sampling.router import _Cleared


class RecordingEngine(ModelledEngine):
    """A token's log-prob is minus the number of its stint, so it shows who wrote the token."""

    def __init__(self, world, name):
        super().__init__(name, world.scenario.costs(), world.language.write)
        self.world, self.faults, self.source = world, world.faults, ""
        self.stints = {}  # by the identity of their sampling parameters, which this keeps alive
        self.awake, self.marks = asyncio.Event(), 0
        self.awake.set()

    @property
    def stalled(self):
        """Its scheduler begins no further batch, and handles no request."""
        return not self.awake.is_set()

    def wake_up(self):
        self.marks += 1
        self.awake.set()
        self._wake()

    async def generate(self, body, take, timeout_s):
        call, oracle, first = CALL.get(), self.world.oracle, len(self.world.oracle.stints)
        stints, context = [], contextvars.copy_context()
        for ids, sampling in zip(body["input_ids"], body["sampling_params"], strict=True):
            stints.append(Stint(call, sampling["sampling_seed"], self.source, len(ids)))
            self.stints[id(sampling)] = stints[-1], sampling
        if any(old.moved and old.seed == stints[0].seed for old in call.stints):
            self.faults.may_kill("kill the target of a move", self)
        oracle.stints += stints
        call.stints += stints

        sequences = [ids.tolist() for ids in body["input_ids"]]
        wants_records = self.world.scenario.records and call.name.startswith("group")
        self.world.check(oracle.check_asks_for_records, body, wants_records)

        def sign(message):
            index, ids, meta = message["index"], message["output_ids"], message["meta_info"]
            meta["output_token_logprobs"] = [(-first - index, token, None) for token in ids]
            is_first = not stints[index].sent
            meta |= record_kinds.fields(body, sequences[index], ids, first + index, is_first)
            sequences[index] += ids
            stints[index].sent += len(ids)
            stints[index].ended = meta["finish_reason"] is not None
            context.run(take, message)  # the engine calls this from its own timer

        try:
            await super().generate(body, sign, timeout_s)
        except (EngineRefused, EngineUnreachable):
            call.disturbed = True
            raise
        except _Cleared:  # a prompt that was suspected after kills makes room for the next one
            for stint in stints:
                stint.loses_unsent = True
            raise
        except asyncio.CancelledError:
            if self.world.serving.incarnations[self].engine.aside:
                self.world.seen["left a stall"] += 1
                for stint in stints:
                    stint.loses_unsent = True
            elif self.alive and not any(stint.sent for stint in stints):
                if not call.abandoned:
                    self._moves("queued move", stints)
                for stint in stints:  # serving moves it also until it notices a lost caller
                    stint.moved = True
            raise

    async def abort(self, rid, timeout_s):
        await self.awake.wait()
        chosen = [answer for answer in self.held if answer.rid == rid]
        self._moves("running move", [self._stint(answer) for answer in chosen])
        if self.faults.strikes("lost abort", self.name):
            await asyncio.sleep(timeout_s)
            raise EngineTimeout(f"{self.name} /abort_request: no answer")
        longest_s = 10 if self.faults.strikes("late abort", self.name) else 0.02
        self.world.after(self.world.rng.uniform(0, longest_s), self._end, chosen)
        self._check_alive()

    async def abort_all(self, timeout_s):
        await self.awake.wait()
        self._check_alive()
        for answer in self.held:
            self._stint(answer).call.disturbed = True
        self._end(self.held)

    async def probe(self, timeout_s):
        await asyncio.sleep(0.01)
        await self.awake.wait()
        self._check_alive()

    async def pause(self, mode, timeout_s):
        await self.awake.wait()
        await super().pause(mode, timeout_s)

    async def resume(self, timeout_s):
        await self.awake.wait()
        await super().resume(timeout_s)

    async def queues(self, timeout_s):
        self._check_alive()
        return {"running": len(self.running), "waiting": len(self.queue)}

    def kill(self):
        for stint, _ in self.stints.values():
            if not stint.ended:
                stint.loses_unsent = stint.call.disturbed = True
        super().kill()
        self.awake.set()

    fence = kill

    @property
    def held(self):
        return [*self.running, *self.queue]

    def _stint(self, answer):
        return self.stints[id(answer.sampling)][0]

    def _moves(self, kind, stints):
        for stint in stints:
            stint.moved = True
            self.world.emit(kind, subject=self.name, request=stint.call.name, seed=stint.seed)
        self.faults.may_kill("kill the source of a move", self)

    def _end(self, answers):
        for answer in answers:  # SGLang drops the unsent tokens of a retracted sample
            self._stint(answer).loses_unsent |= answer in self.queue
        self._abort(answers.__contains__)

    def _schedule(self):
        if self.queue and self.queue[0].context.tolist() == self.faults.poison and not self.stalled:
            self.faults.hang(self)
        if not self.stalled:
            super()._schedule()

    def _finish_batch(self):
        for answer in self._batch.answers:
            self._stint(answer).versions += [int(self.version)] * self._batch.passes
        super()._finish_batch()
