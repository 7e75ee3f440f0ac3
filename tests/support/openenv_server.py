"""Small environments on a real OpenEnv server, each under its own path. Runs in the interpreter
that has the library, on the listening socket whose descriptor is the argument."""

import socket
import sys
import threading
import uuid
from enum import StrEnum

import uvicorn
from fastapi import FastAPI
from fastmcp import FastMCP
from openenv.core.env_server.http_server import create_fastapi_app
from openenv.core.env_server.interfaces import Environment
from openenv.core.env_server.mcp_environment import MCPEnvironment
from openenv.core.env_server.mcp_types import CallToolAction, CallToolObservation
from openenv.core.env_server.types import Action, Observation, State


class Direction(StrEnum):
    LEFT = "left"
    RIGHT = "right"


class Move(Action):
    """Walk one cell."""

    direction: Direction


class Place(Observation):
    position: int
    goal: int
    total_reward: float
    info: dict


class Walk(Environment):
    state = State()

    def reset(self, seed=None, start=0, goal=2):
        self.position, self.goal, self.seed = start, goal, seed
        return self._place(0.0)

    def step(self, action):
        if action.direction == "left" and self.position == 0:
            raise ValueError("There is a wall.")
        self.position += 1 if action.direction == "right" else -1
        return self._place(1.0 if self.position == self.goal else -0.25)

    def _place(self, reward):
        return Place(
            position=self.position,
            goal=self.goal,
            total_reward=reward,
            info={"episode_id": uuid.uuid4().hex},
            metadata={"seed": self.seed},
            reward=reward,
            done=self.position == self.goal,
        )


class Answer(Action):
    answer: str


class Question(Observation):
    text: str


class Quiz(Environment):
    state = State()
    allowed = threading.Semaphore(int(sys.argv[2]))

    def reset(self):
        self.allowed.acquire()
        return Question(text="What is 2 + 2?", metadata={"answer": "4"})

    def step(self, action):
        right = action.answer == "4"
        return Question(text=f"You said {action.answer}.", reward=right, done=right)


class Calculator(MCPEnvironment):
    state = State()

    def __init__(self):
        tools = FastMCP("calculator")

        @tools.tool
        def divide(a: int, b: int) -> float:
            """Divide a by b."""
            return a / b

        super().__init__(tools)

    def reset(self):
        return Observation(metadata={"question": "What is 6 / 3?"})

    def _step_impl(self, action, **kwargs):
        raise TypeError(action)


class OwnCall(CallToolAction):
    pass


app = FastAPI()
app.mount("/walk", create_fastapi_app(Walk, Move, Place))
app.mount("/quiz", create_fastapi_app(Quiz, Answer, Question))
app.mount("/tools", create_fastapi_app(Calculator, CallToolAction, CallToolObservation))
app.mount("/own_call", create_fastapi_app(Calculator, OwnCall, CallToolObservation))
config = uvicorn.Config(app, log_level="warning", ws_ping_interval=0.1, ws_ping_timeout=3)
uvicorn.Server(config).run([socket.socket(fileno=int(sys.argv[1]))])
