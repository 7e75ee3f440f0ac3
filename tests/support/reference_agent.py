"""The reference trainer for episodes with several rows, with `loss_norm = "sample"`.

It builds episodes, rows and masks from the agent's own record of its requests and rewards. From the
job's dumps it only looks up the engines' log-probs.
"""

import json
from typing import NamedTuple

import torch
from reference_trainer import Batch, UpdatesReference
from safetensors.torch import load_file
from torch.nn.utils.rnn import pad_sequence
from transformers import PreTrainedTokenizerFast


class Row(NamedTuple):
    tokens: tuple[int, ...]
    sampled: tuple[bool, ...]


def dumped_rows(path):
    """Each row of a dump, with its log-probs and versions."""
    dump = load_file(path)
    lengths = dump["sample_offsets"].diff().tolist()
    columns = (dump[key].split(lengths) for key in ("tokens", "loss_mask", "logprobs", "versions"))
    return [
        (Row(tuple(tokens.tolist()), tuple(mask.bool().tolist())), rest)
        for tokens, mask, *rest in zip(*columns, strict=True)
    ]


class AgentReference(UpdatesReference):
    """A batch is a list with one `Batch` of rows for each episode."""

    def __init__(self, run, keys, log):
        super().__init__(run, keys | {"rl.loss_norm": "token"}, None)  # within an episode
        self.tokenizer = PreTrainedTokenizerFast.from_pretrained(keys["model.hf_assets_path"])
        self.log = sorted(map(json.loads, log.read_text().splitlines()), key=lambda e: e["index"])

    def played(self, step):
        return [e for e in self.log if e["index"] // self.keys["rl.groups_per_step"] == step - 1]

    def rows(self, episode):
        """A request extends the row that it starts with, or else opens one."""
        rows, tokenizer = [], self.tokenizer
        for messages, text in episode["exchanges"]:
            chat = tokenizer.apply_chat_template(
                messages, add_generation_prompt=True, tokenize=False
            )
            prompt, reply = (tuple(tokenizer.encode(t)) for t in (chat, text + tokenizer.eos_token))
            extended = [i for i, row in enumerate(rows) if prompt[: len(row.tokens)] == row.tokens]
            before = rows.pop(extended[0]).sampled if extended else ()
            given = (False,) * (len(prompt) - len(before))
            rows.append(Row(prompt + reply, before + given + (True,) * len(reply)))
        return rows

    def length(self, rows):
        return max(sum(row.sampled) for row in rows)

    def score(self, episode):
        buffer = self.keys["rl.overlong_buffer_tokens"]
        over = self.length(self.rows(episode)) - (self.keys["rollout.max_response_tokens"] - buffer)
        return episode["reward"] - self.keys["rl.overlong_penalty"] * max(over, 0) / buffer

    def credit(self, played):
        rewards = torch.tensor([self.score(episode) for episode in played], dtype=torch.float64)
        return self.advantages(rewards, torch.tensor([episode["index"] for episode in played]))

    def batch(self, step):
        name = self.keys["rollout.save_debug_rollout_data"].format(rollout_id=step)
        engines, played, episodes = dict(dumped_rows(self.run / name)), self.played(step), []
        for rows, advantage in zip(map(self.rows, played), self.credit(played), strict=True):
            columns = zip(*((*map(torch.tensor, row), *engines[row]) for row in rows), strict=True)
            tokens, *others = (pad_sequence(column, batch_first=True) for column in columns)
            lengths = torch.tensor([len(row.tokens) for row in rows])
            advantages = advantage.repeat(len(rows))
            episodes.append(Batch(tokens, lengths, advantages, *(each[:, 1:] for each in others)))
        return episodes

    def parts(self, batch):
        groups = torch.arange(len(batch)).view(-1, self.keys["rl.samples_per_prompt"])
        runs = groups.tensor_split(self.keys["rl.updates_per_batch"])
        return [[batch[i] for i in run.flatten()] for run in runs]

    def loss(self, model, batch):
        token_mean = super().loss
        return sum(token_mean(model, episode) for episode in batch) / len(batch)
