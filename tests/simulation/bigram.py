"""A model of bigrams in the place of TorchTitan's trainer."""

import contextlib
import functools

import torch
from torchtitan.components.optimizer import LRSchedulersContainer, default_adamw

from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.optimizers import RLOptimizers
from torchtitan_rl_ft.trainer.replica.live_state import LiveState
from torchtitan_rl_ft.trainer.replica.shards import DataParallel
from torchtitan_rl_ft.trainer.semi_sync.outer_optimizer import outer_optimizer

VOCAB = 16


def network():
    return torch.nn.Sequential(torch.nn.Embedding(VOCAB, 8), torch.nn.Linear(8, VOCAB)).float()


@functools.cache
def initial_weights():
    torch.manual_seed(5)
    return network().state_dict()


class Bigram:
    """Implements trainer/model.py. Its weights are useless until they are loaded."""

    around_step = contextlib.nullcontext
    replay = None

    def __init__(self, config, rate=lambda step: 1.0, **adamw):
        self.config, self.model = config, network()
        for parameter in self.model.parameters():
            parameter.data.fill_(7.0)
        self.model_parts, self.frozen = [self.model], {"offset": torch.zeros(VOCAB)}
        self.dp, self.device = DataParallel(), torch.device("cpu")
        self.loss_fn = config.loss.build()
        self.batcher = MicroBatcher(full_samples=4, seq_len=32, fill=False)
        groups = default_adamw(**adamw).param_groups
        settings = RLOptimizers.Config(param_groups=groups, implementation="for-loop")
        self.optimizers = settings.build(model_parts=self.model_parts)
        self.schedulers = LRSchedulersContainer(self.optimizers, rate)
        self.outer, outer_tensors = None, dict
        if method := config.fault_tolerance.semi_sync_method:
            self.outer = outer_optimizer(self.model_parts, method, config.fault_tolerance)
            outer_tensors = self.outer.tensors
        self.state = LiveState(self.model_parts, self.optimizers, self.schedulers, outer_tensors)

    def seed_step(self, inner_step=0):
        pass

    def forward_backward(self, rows):
        return self.run_micro_batch(rows, self.loss_fn)

    def run_micro_batch(self, row, loss_fn):
        logits = self.model(row.input_BS)[:, row.predictors_A] + self.frozen["offset"]
        loss, _ = loss_fn(logits, row.labels_BAC)
        if torch.is_grad_enabled():
            loss.backward()
        return loss

    @torch.no_grad()
    def logprobs(self, row, *, with_masses=False):
        recorder = PolicyLoss(PolicyLoss.Config(record=True))
        self.run_micro_batch(row, recorder)
        logprobs = recorder.take_logprobs()
        return torch.stack([logprobs, 0 * logprobs], -1) if with_masses else logprobs

    def clip_grad_norm(self, max_norm=None):
        max_norm = max_norm or self.config.training.max_norm
        return torch.nn.utils.clip_grad_norm_(self.model.parameters(), max_norm)

    def discard(self):
        self.model.zero_grad()

    def tower_changes(self):
        return []

    def forget_images(self):
        pass

    def abandon_pass(self):
        self.discard()
        self.loss_fn.reset()

    def load_initial(self):
        self.model.load_state_dict(initial_weights())

    def load_frozen(self):
        self.frozen["offset"].zero_()

    def should_continue_training(self):
        return True

    def train_step(self, data_iterator):
        self.loop.step()

    def committed(self, metrics):
        pass

    def parameters(self):
        return {name: p.detach().clone() for name, p in self.model.named_parameters()}
