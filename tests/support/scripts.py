"""A user's script and its modules, in a folder of their own."""

import json
import os
import subprocess
import sys
import textwrap

# `scores` runs the real `preview`, and prints each reward's score.
PRELUDE = """
def scores(rewards, file=None, response="11", **keys):
    import json, torchtitan_rl_ft
    job = {"data.path": [{"prompt": "12>"}] * 4} | ({"rl.reward": rewards} if rewards else {})
    job |= {key.replace("__", "."): value for key, value in keys.items()}
    found = torchtitan_rl_ft.preview(file, job, response=response)
    found = {name: each["reward"] for name, each in found["rewards"].items()}
    print(json.dumps(found))
    return found
"""


class Project:
    def __init__(self, folder):
        self.folder, self.said = folder, ""

    def write(self, **files):
        """`task__reward` is src/task/reward.py."""
        for name, text in files.items():
            path = self.folder / "src" / f"{name.replace('__', '/')}.py"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(textwrap.dedent(text))

    def python(self, *words, code=0, **env):
        env = os.environ | {"PYTHONDONTWRITEBYTECODE": "1"} | env
        command = [sys.executable, *words]
        done = subprocess.run(command, cwd=self.folder, env=env, capture_output=True, text=True)
        assert done.returncode == code, done.stdout + done.stderr
        self.said = done.stderr
        return done.stdout

    def script(self, *parts, arguments=(), **options):
        """Run these texts as src/train.py. Returns its last line, which is JSON."""
        self.write(train=PRELUDE + "\n".join(map(textwrap.dedent, parts)))
        self.printed = self.python("src/train.py", *arguments, **options).splitlines()
        return json.loads(self.printed[-1]) if self.printed and not options.get("code") else None
