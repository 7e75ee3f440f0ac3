"""A service on another host that plays episodes with unmodified clients from PyPI.

Usage: remote_harness.py HOST PORT CLIENT

It takes one line of JSON for each episode, and answers with another. `play` is the job's agent.
The model's only command is `work`, whose second call waits while the file $GATES/hold exists.
"""

import json
import os
import socket
import socketserver
import subprocess
import sys
import tempfile
from importlib import import_module
from pathlib import Path

TURNS = 3
WORK = """#!/bin/sh
echo >> calls
if [ "$(wc -l < calls)" = 2 ] && [ -e "$GATES/hold" ]; then
    touch "$GATES/held-$$"
    while [ -e "$GATES/hold" ]; do sleep 0.1; done
fi
echo "$1"
"""


def play(base_url, api_key, model, messages, host, port):
    with socket.create_connection((host, port)) as line, line.makefile("rw") as file:
        print(
            json.dumps([base_url, api_key, model, messages[-1]["content"]]), file=file, flush=True
        )
        if not (answer := file.readline()):
            raise ConnectionError("the harness has failed")
    outputs = json.loads(answer)
    return {"score": sum(map(int, outputs)), "commands": len(outputs)}


def with_mini_swe_agent(base_url, api_key, model, task):
    from minisweagent.agents.default import DefaultAgent
    from minisweagent.config import get_config_from_spec
    from minisweagent.environments.local import LocalEnvironment
    from minisweagent.models.litellm_model import LitellmModel

    config = get_config_from_spec("mini.yaml")
    config["model"]["model_kwargs"] |= {"api_base": base_url, "api_key": api_key}
    own = {"model_name": f"openai/{model}", "context_window": 4096}
    agent = DefaultAgent(
        LitellmModel(**config["model"], **own, cost_tracking="ignore_errors"),
        LocalEnvironment(**config["environment"], timeout=600),
        **config["agent"] | {"step_limit": TURNS},
    )
    agent.run(task)
    return [m["extra"]["raw_output"] for m in agent.messages if m["role"] == "tool"]


def with_anthropic(base_url, api_key, model, task):
    import anthropic

    api = anthropic.Anthropic(base_url=base_url, api_key=api_key, timeout=None).messages
    schema = {"type": "object", "properties": {"command": {"type": "string"}}}
    messages, outputs = [{"role": "user", "content": task}], []
    body = {
        "model": model,
        "messages": messages,
        "tools": [{"name": "bash", "input_schema": schema}],
    }
    for _ in range(TURNS):
        counted = api.count_tokens(**body).input_tokens
        with api.stream(**body, max_tokens=32) as events:
            reply = events.get_final_message()
        assert counted == reply.usage.input_tokens, (counted, reply.usage)
        results = []
        for call in (block for block in reply.content if block.type == "tool_use"):
            outputs.append(subprocess.check_output(call.input["command"].split(), text=True))
            results.append({"type": "tool_result", "tool_use_id": call.id, "content": outputs[-1]})
        messages.append({"role": "assistant", "content": reply.content})
        messages.append({"role": "user", "content": results or "Call the tool."})
    return outputs


CLIENTS = {
    "mini-swe-agent": (
        with_mini_swe_agent,
        ["minisweagent.models.litellm_model", "openai.resources"],
    ),
    "anthropic": (with_anthropic, ["anthropic.resources"]),
}


class Episode(socketserver.StreamRequestHandler):
    def handle(self):
        os.chdir(tempfile.mkdtemp())
        outputs = CLIENTS[sys.argv[3]][0](*json.loads(self.rfile.readline()))
        self.wfile.write(json.dumps(outputs).encode() + b"\n")


if __name__ == "__main__":
    work = Path(tempfile.mkdtemp(), "work")
    work.write_text(WORK)
    work.chmod(0o755)
    os.environ["PATH"] = f"{work.parent}:{os.environ['PATH']}"
    for module in CLIENTS[sys.argv[3]][1]:  # once, instead of in each episode's fork
        import_module(module)
    socketserver.ForkingTCPServer.request_queue_size = 64
    with socketserver.ForkingTCPServer((sys.argv[1], int(sys.argv[2])), Episode) as server:
        Path(os.environ["GATES"], "ready").touch()
        server.serve_forever()
