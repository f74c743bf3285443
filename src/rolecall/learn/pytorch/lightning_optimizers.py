"""The optimizers and schedulers of a `LightningModule`, which rounds interrupt and `Trainer.fit` would not."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

from rolecall.core.errors import ConfigError
from rolecall.core.notices import warn_once
from rolecall.core.tensors import Tensors
from rolecall.learn.model import NO_TENSORS
from rolecall.learn.pytorch.combined_optimizer import make_combined
from rolecall.learn.pytorch.frozen_weights import compute_checksums
from rolecall.learn.pytorch.opacus_noise import after_noise, is_opacus_optimizer, require_matching_bounds
from rolecall.learn.pytorch.optimizers import SGD, OptimizerFactory, Resumed, undo_freezing
from rolecall.learn.pytorch.schedules import ResumedSchedule
from rolecall.learn.pytorch.technique import Technique

_SCHEDULE_BY_ROUND: Final = "Give TorchModel optimizer=, and the builder a function of the round as lr="


class Optimization:
    """Prepare and watch the optimizers and schedulers of one `Trainer`.

    Args:
        module: a copy that is not used again.
        replacement: makes the optimizer with the rate `lr`, in place of `configure_optimizers`.
        keep: resume from `memory`, and keep the state for `state()`.
        by_steps: a round is a few steps of an epoch, which the `Trainer` takes for a whole training.
    """

    def __init__(
        self,
        module: Any,
        replacement: OptimizerFactory | None,
        lr: float,
        *,
        keep: bool,
        memory: Tensors | None,
        by_steps: bool,
    ) -> None:
        self._module = module
        self._name = type(module).__name__
        self._replacement = replacement
        self._lr = lr
        self._keep = keep
        self._memory = memory
        self._by_steps = by_steps
        self._configure_own: Callable[[], Any] = module.configure_optimizers
        self._reads_trainer = False
        self._resumed: list[Resumed] = []
        self._schedule: ResumedSchedule | None = None
        self._has_rate = False
        self._first_rates: list[tuple[dict[str, Any], float]] = []
        self._scheduled: set[int] = set()  # the ids of the groups that a scheduler sets the rate of
        self._trained_at_start: set[int] = set()
        self._first_sums: list[list[int]] = []
        self._left_out: dict[str, Any] = {}  # the frozen parameters, which the built-in SGD does not take
        vars(module)["configure_optimizers"] = self._configure

    def _configure(self) -> Any:
        with undo_freezing():
            return self._make_optimizers()

    def _make_optimizers(self) -> Any:
        """Make the optimizers, and find out whether their schedule is as long as the `Trainer`'s one round."""
        if self._replacement is not None:
            make: Any = self._replacement
            if not self._module.automatic_optimization and getattr(make, "func", None) is make_combined:
                make = make.args[0]  # its `training_step` steps each by itself
            optimizer = make([*self._module.parameters()], self._lr)
            if not isinstance(optimizer, SGD):
                return optimizer
            self._left_out = {name: each for name, each in self._module.named_parameters() if not each.requires_grad}
            return optimizer.to_torch()
        trainer = self._module.trainer
        self._module.trainer = None
        try:
            return self._configure_own()
        except RuntimeError as error:
            if "not attached to a `Trainer`" not in str(error):
                raise
        finally:
            self._module.trainer = trainer
        self._reads_trainer = True
        return self._configure_own()

    def start(self, trainer: Any, *_: Any) -> None:
        """Check and resume what the trainer has configured."""
        if self._replacement is None and self._lr not in (each.defaults.get("lr") for each in trainer.optimizers):
            cure = "Give TorchModel optimizer= to use lr="
            warn_once(f"{self._name}.configure_optimizers sets the learning rate, not the architecture's lr. {cure}.")
        self._trained_at_start = _find_trained(trainer)
        if self._by_steps and not self._module.automatic_optimization:
            self._first_sums = _sum_trained(trainer)
        configs = trainer.lr_scheduler_configs
        for config in configs:
            self._check(config)
            config.strict = False  # one that monitors a validation metric is skipped, with Lightning's warning
        if self._keep:
            if configs and not self._reads_trainer:
                self._schedule = ResumedSchedule([config.scheduler for config in configs], self._memory)
            among = [*self._module.parameters()]
            self._resumed = [Resumed(each, self._memory, at, among) for at, each in enumerate(trainer.optimizers)]
            self._follow_added_groups(trainer)
            if self._schedule is not None:
                self._schedule.resume()
                if self._schedule.has_changed:
                    problem = "has other settings than before, but continues from the saved learning rate"
                    warn_once(f"{self._name}'s scheduler {problem}. {_SCHEDULE_BY_ROUND}.")
        self._scheduled = set(map(id, _list_groups(config.scheduler.optimizer for config in configs)))

    def _follow_added_groups(self, trainer: Any) -> None:
        wrappers = self._module.optimizers()  # they have the optimizers' classes, but not methods set on an instance
        wrappers = wrappers if isinstance(wrappers, list) else [wrappers]
        for resumed, optimizer, wrapper in zip(self._resumed, trainer.optimizers, wrappers, strict=True):
            if hasattr(optimizer, "add_param_group"):
                resumed.follow_added_groups()
                wrapper.add_param_group = optimizer.add_param_group

    def _check(self, config: Any) -> None:
        hint = _SCHEDULE_BY_ROUND
        if self._by_steps and self._reads_trainer:
            problem = "takes its length from `self.trainer`, which runs only a few steps at a time in this architecture"
        elif self._by_steps and config.interval != "step":
            problem = "steps by epoch, and this architecture counts steps only"
            if not self._module.automatic_optimization:
                hint = f"If training_step steps it, return it in a dict with 'interval': 'step'. {hint} otherwise"
        elif self._keep and config.frequency != 1:
            problem = f"has the frequency {config.frequency}, which Lightning counts again in each round"
        else:
            return
        raise ConfigError("TorchModel", f"{self._name}'s scheduler {problem}", hint=hint)

    def note_first_rates(self, trainer: Any, *_: Any) -> None:
        """Note the rates with which the first epoch begins, before the module's own hook."""
        groups = _list_groups(trainer.optimizers)
        self._first_rates = self._first_rates or [(each, float(each.get("lr") or 0)) for each in groups]

    def note_rate(self, trainer: Any, *_: Any) -> None:
        """Note whether the next batch is trained with a learning rate above 0."""
        self._has_rate |= any(group.get("lr") != 0 for group in _list_groups(trainer.optimizers))

    def report_schedule(self, round: int) -> None:
        """After a round, warn of a schedule that stands at 0 or restarts; raise `ConfigError` if it does both."""
        unscheduled = (each for each in self._first_rates if id(each[0]) not in self._scheduled)
        if round > 1 and any(float(group.get("lr") or 0) != first for group, first in unscheduled):
            cure = "Return a scheduler from configure_optimizers, and give the builder keep_optimizer=True"
            problem = "which restarts in each round unless it is computed from a buffer"
            warn_once(f"{self._name} changes its learning rate by itself, {problem}. {cure}.")
        if not self._scheduled:
            return
        if self._schedule is not None:
            if (lost := self._schedule.find_lost()) is not None:
                cure = "Keep its state in numbers that its constructor sets"
                warn_once(f"{self._name}'s scheduler changes {lost!r}, which restarts in each round. {cure}.")
            if self._schedule.has_passed_its_end():
                cure = "Make T_max as long as all rounds together; `self.trainer` knows only one"
                warn_once(f"{self._name}'s cosine schedule has passed its end, so the rate rises again. {cure}.")
            if self._schedule.has_resumed and not self._has_rate:
                warn_once(f"{self._name}'s scheduler has set the learning rate to 0 for a whole round.")
            return
        cure = _SCHEDULE_BY_ROUND if self._reads_trainer else "Give the builder keep_optimizer=True to continue it"
        problem = f"{self._name}'s scheduler restarts in each round"
        if not self._has_rate:
            raise ConfigError("TorchModel", f"the learning rate was 0 in all steps, and {problem}", hint=cure)
        if round > 1:
            warn_once(f"{problem}. {cure}.")

    def report_idle(self) -> None:
        """After a round of a few manual steps, warn of an optimizer whose parameters are unchanged."""
        last = _sum_trained(self._module.trainer) if self._first_sums else []
        idle = [
            at for at, (before, now) in enumerate(zip(self._first_sums, last, strict=False), 1) if before == now != []
        ]
        if idle and all(rate for _, rate in self._first_rates):
            problem = f"{self._name}'s optimizer {idle[0]} of {len(last)} made no step in a round"
            cure = "If they decide when it steps, raise local_steps"
            warn_once(f"{problem}. `batch_idx` and `global_step` restart in each round. {cure}.")

    def report_left_out(self) -> None:
        """After a round, warn of a parameter that has got gradients, and that the built-in SGD has not stepped."""
        if not self._left_out:
            return
        held = {id(each) for group in self._module.trainer.optimizers[0].param_groups for each in group["params"]}
        if found := [name for name, each in self._left_out.items() if each.grad is not None and id(each) not in held]:
            problem = f"{self._name} has unfrozen {found[0]!r}, but optimizer='sgd' takes only what trains at the start"
            warn_once(f"{problem}. To train it, give TorchModel optimizer=torch.optim.SGD, and name it in exchange=.")

    def report_finetuning(self, callback: str, epochs: int) -> None:
        """After a round, warn if the finetuning callback has had no effect, which it then has in no round."""
        if _find_trained(self._module.trainer) <= self._trained_at_start:
            problem = f"{self._name}'s {callback} has unfrozen nothing: `current_epoch` restarts in each round"
            cure = "Unfreeze at an earlier epoch, or raise epochs= in an architecture such as fedavg"
            warn_once(f"{problem}, and never exceeds {epochs - 1}. {cure}.")

    def state(self) -> Tensors:
        """Return what the next round resumes from."""
        state = NO_TENSORS if self._schedule is None else self._schedule.state()
        for each in self._resumed:
            state |= each.state()
        return state


class PrivateSteps:
    """Apply `clip_norm` and `accumulate` to Opacus's optimizer as the built-in loop does, until `stack` closes.

    Lightning clips before Opacus replaces the gradients, and both divide by the number of accumulated batches.
    """

    def __init__(self, technique: Technique, stack: ExitStack) -> None:
        self._technique, self._stack = technique, stack
        self._scale = 1

    def start(self, trainer: Any, *_: Any) -> None:
        """Clip after the noise; Lightning's own clipping is overwritten."""
        for optimizer in filter(is_opacus_optimizer, trainer.optimizers):
            require_matching_bounds(optimizer)
            self._scale = self._technique.accumulate
            if self._technique.clip_norm is not None:
                self._stack.enter_context(after_noise(optimizer, partial(self._clip, optimizer)))

    def _clip(self, optimizer: Any) -> None:
        self._technique.clip(optimizer.params)

    def restore_scale(self, trainer: Any, module: Any, loss: Any) -> None:
        """Undo Lightning's division, so that each sample's gradient is clipped at its true size."""
        if self._scale != 1:
            loss.register_hook(lambda gradient: gradient * self._scale)


def _list_groups(optimizers: Iterable[Any]) -> list[dict[str, Any]]:
    return [group for optimizer in optimizers for group in optimizer.param_groups]


def _list_trained(optimizer: Any) -> list[Any]:
    """Return the parameters of an optimizer that are not frozen."""
    return [value for group in optimizer.param_groups for value in group["params"] if value.requires_grad]


def _sum_trained(trainer: Any) -> list[list[int]]:
    """Return for each optimizer the checksums of its trained parameters."""
    return [compute_checksums(_list_trained(each)) for each in trainer.optimizers]


def _find_trained(trainer: Any) -> set[int]:
    """Return the ids of the parameters that are in an optimizer and not frozen."""
    return {id(value) for each in trainer.optimizers for value in _list_trained(each)}
