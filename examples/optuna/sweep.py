"""Tune FedAvg with Optuna, and stop unpromising trials early."""

import threading

import optuna

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import MLP


def objective(trial: optuna.Trial) -> float:
    """Run one trial, and return its final accuracy."""
    lr = trial.suggest_float("lr", 1e-3, 1.0, log=True)
    stop = threading.Event()

    def report(record: object) -> None:
        if isinstance(record, rc.types.Metric) and "accuracy" in record.values and not stop.is_set():
            trial.report(float(record.values["accuracy"]), step=int(record.values["round"]))
            if trial.should_prune():
                trial.set_user_attr("pruned", True)
                stop.set()  # an exception in an observer would only be logged

    app = fedavg.app(MLP(), "digits", clients=4, rounds=8, lr=lr)
    history = rc.run_sync(app, seed=0, observers=[report], stop=stop, run_dir=f"runs/trial{trial.number}")
    if trial.user_attrs.get("pruned"):
        raise optuna.TrialPruned
    if history.status == "stopped":  # Ctrl-C ends the study, not just this trial
        raise KeyboardInterrupt
    return history.curve("accuracy")[-1][1]


if __name__ == "__main__":
    study = optuna.create_study(
        direction="maximize",
        sampler=optuna.samplers.TPESampler(seed=0),
        pruner=optuna.pruners.MedianPruner(n_startup_trials=2, n_warmup_steps=2),
    )
    study.optimize(objective, n_trials=8)
    print(f"best: trial{study.best_trial.number}, {study.best_params}, accuracy {study.best_value:.3f}")
