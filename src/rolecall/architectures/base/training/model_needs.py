"""What the roles that train can need of a model beyond `fit`; see `Worker._list_model_needs`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from rolecall.core.notices import warn_once
from rolecall.learn.objectives import Objective, overrides

_RESUMABLE: Final = ("train", "apply_gradient")


class ModelNeed(NamedTuple):
    """A model meets a need if it has all attributes of one of the `alternatives`.

    With `uses_gradients`, the model's `require_gradients`, if it has one, can still refuse.
    """

    problem: str
    alternatives: tuple[tuple[str, ...], ...]
    hint: str = "Use an architecture that only averages models, such as fedavg"
    uses_gradients: bool = True

    def is_met(self, model: Any) -> bool:
        """Return whether a model has the methods."""
        return any(all(hasattr(model, name) for name in names) for names in self.alternatives)


GRADIENTS: Final = ModelNeed("has no method `gradient`", (("gradient",), ("has_own_training", *_RESUMABLE)))
STEPS: Final = ModelNeed(
    "has no method `gradient`, so it cannot train on single batches",
    (("gradient",), _RESUMABLE),
    "Give epochs=1 instead of local_steps",
    uses_gradients=False,
)
PROXIMAL: Final = ModelNeed("has no method `fit_proximal`", (("fit_proximal",), _RESUMABLE), "Give mu=0")
CORRECTIONS: Final = ModelNeed("has no methods `train` and `apply_gradient` to correct its gradients", (_RESUMABLE,))
OBJECTIVES: Final = ModelNeed(
    "is not a torch model, and objectives work on torch modules",
    (("check_objectives",),),
    "Give an nn.Module or a TorchModel, or use fedavg without objective=",
)


def list_training_needs(steps: int | None, mu: float = 0.0) -> list[ModelNeed]:
    """Return what `learn.train` needs for a number of steps (None for epochs) and a proximal weight."""
    if steps:
        return [STEPS._replace(uses_gradients=True) if mu else STEPS]
    return [PROXIMAL] if mu else []


def warn_of_clipping(algorithm: str, model: object, objectives: Iterable[Objective]) -> None:
    """Warn of what may clip the gradients of an algorithm whose corrections must cancel them at the optimum."""
    for each in objectives:
        if overrides(each, "adjust_gradients") and not each.is_additive:
            warn_once(
                f"{algorithm}: {type(each).__name__}.adjust_gradients acts before the correction. If it clips or masks "
                "gradients, do that in your optimizer's step instead, which gets the corrected ones."
            )
    if getattr(model, "clip_norm", None) is not None and not getattr(model, "_clips_in_step", False):
        problem = "clip_norm acts before the correction, so the model converges to a wrong point if it clips there"
        warn_once(f"{algorithm}: {problem}. Use a limit above the clients' usual gradient norms.")
