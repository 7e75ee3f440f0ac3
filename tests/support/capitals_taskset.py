"""A verifiers environment with an MCP tool. Only an interpreter with verifiers imports it."""

import verifiers.v1 as vf

__all__ = ["Capitals"]

CAPITALS = {"Norway": "Oslo", "Peru": "Lima", "Italy": "Rome"}


class Atlas(vf.Toolset[vf.ToolsetConfig]):
    TOOL_PREFIX = "atlas"

    @vf.tool
    def capital(self, country: str) -> str:
        """Get the capital of a country."""
        return CAPITALS[country]


class QuestionConfig(vf.TaskConfig):
    atlas: vf.ToolsetConfig | None = None
    judge: vf.JudgeConfig | None = None
    at_limit: str = ""


class Question(vf.Task[vf.TaskData, vf.State, QuestionConfig]):
    @classmethod
    def toolsets(cls, config):
        return [Atlas(config.atlas)] if config.atlas else []

    @vf.reward(weight=2.0)
    async def correct(self, trace: vf.Trace) -> float:
        reply = trace.last_reply or self.config.at_limit
        if reply == "break":
            raise ValueError("no grade for\nConnectionError")
        if reply == "disconnect":
            raise ConnectionRefusedError("the grader is down")
        return float(trace.last_reply == CAPITALS[self.data.prompt])

    @vf.reward(weight=-0.25)
    async def turns(self, trace: vf.Trace) -> float:
        return trace.num_turns


class CapitalsConfig(vf.TasksetConfig):
    task: QuestionConfig = QuestionConfig()


class Capitals(vf.Taskset[Question, CapitalsConfig]):
    def load(self):
        return [Question(vf.TaskData(prompt=name), self.config.task) for name in CAPITALS]


if __name__ == "__main__":
    Atlas.run()
