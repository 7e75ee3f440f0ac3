"""A lone rank with the real publisher, over the store of a weight server."""

import msgspec
import torch
from upload_reader import UploadReader

from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.publishing.publisher import PolicyPublisher, PublishSettings


class Rank:
    """Plays the model and serving. `errors` has the error of the next request to each route."""

    def __init__(self, path, sync=False, transport="memory", trained=None, lora=None):
        self.run, self.status = RunFolder(path), {}
        self.reader, self.errors, self.asked, self.image = UploadReader(self.run), {}, [], b""
        shapes = [(1200, 1000), (3,), (0, 2), (70, 513)]  # the first has two chunks
        self.weights = {f"layer.{i}": torch.randn(shape) for i, shape in enumerate(shapes)}
        settings = PublishSettings(transport, path, 1 << 20, 1, sync, trained)
        self.publish = PolicyPublisher(
            settings, self, self, GroupLink(), self.run, lambda: None, lora
        ).publish

    def tensors(self):
        return self.weights

    def get(self, route, deadline_s):
        return self.status

    def post(self, route, body, deadline_s):
        self.asked.append((route, body := msgspec.to_builtins(body)))
        if route in self.errors:
            raise self.errors.pop(route)
        if route == "/v1/reserve":
            return self.reader.reserve(body)
        if "path" not in body:
            self.image = self.reader.commit(body)
        return {"version": body["step"] + 6, "installed": []}
