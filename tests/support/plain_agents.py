"""Jobs of agents that need no client library, with real workers and a scripted model."""

from episode_hosts import CallingModel, EpisodeJob
from support.tool_models import reply_ids

from torchtitan_rl_ft.journal.samples import Sample

CLIENT = """
import json, urllib.error, urllib.request
from pathlib import Path

HERE = Path(__file__).parent

def user(text):
    return {"role": "user", "content": text}

def post(base_url, api_key, route, **body):
    headers = {"Authorization": f"Bearer {api_key}"}
    request = urllib.request.Request(f"{base_url}/{route}", json.dumps(body).encode(), headers)
    return json.load(urllib.request.urlopen(request))

def chat(base_url, api_key, messages, **more):
    answer = post(base_url, api_key, "chat/completions", messages=messages, **more)
    return answer["choices"][0]["message"]
"""


class SeedWriter(CallingModel):
    """Writes each request's seed, or else `text`."""

    text = ""

    def reply(self, request, seed, turn):
        ids, version = reply_ids(self.codec, self.text or f"#{seed:010}"), self.served.number
        n = len(ids)
        return Sample(ids, [-0.5] * n, [version] * n, "stop", "engine", version, version)


def agent_job(folder, source, **keys):
    """`source` defines `play`, and can use the names of CLIENT."""
    agent = f"{folder}/agent.py:play"
    job = EpisodeJob(folder, environment__factory="", environment__agent=agent, **keys)
    job.model = SeedWriter(job.codec)
    (folder / "agent.py").write_text(CLIENT + source)
    return job
