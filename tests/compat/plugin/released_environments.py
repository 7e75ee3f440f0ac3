"""A user's tools, TRL environment and agent, written against the documentation of 41bc0ae."""

import json
import urllib.request


def double(number: int, call_id: str) -> int:
    """Double a number.

    Args:
        number: The number.
    """
    assert call_id
    return 2 * number


class Doubler:
    def reset(self, **row):
        self.total = int(row["answer"])
        return "+"

    def double(self, number: int) -> int:
        """Double a number.

        Args:
            number: The number.
        """
        self.total += number
        return 2 * number

    def get_reward(self):
        return self.total


def agent(base_url, api_key, model, row, messages, seed, options):
    assert isinstance(seed, int) and options == {}
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for _ in range(2):
        body = json.dumps({"model": model, "messages": messages}).encode()
        headers = {"Authorization": f"Bearer {api_key}", "Content-Type": "application/json"}
        with opener.open(
            urllib.request.Request(f"{base_url}/chat/completions", body, headers)
        ) as r:
            reply = json.load(r)["choices"][0]["message"]
        messages = [*messages, reply, {"role": "user", "content": "42"}]
    return int(row["answer"]) + int(reply["content"])
