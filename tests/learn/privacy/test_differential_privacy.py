"""Clipping, noise and the accountant."""

from __future__ import annotations

import math
import secrets

import numpy as np
import pytest

from rolecall.errors import ConfigError
from rolecall.learn.privacy import (
    CentralDP,
    ClientSampling,
    LocalDP,
    NoisyRounds,
    clip_change,
    compute_epsilon,
    make_privacy,
)
from rolecall.learn.privacy.names import to_text


def test_clipping_shortens_only_what_is_too_long():
    for given, expected, vote in ([3.0, 4.0], [1.2, 1.6], -0.5), ([0.3, 0.4], [0.3, 0.4], 0.5), ([0.0], [0.0], 0.5):
        change = np.array(given)
        assert clip_change(change, 2.0) == vote
        np.testing.assert_allclose(change, expected)


def test_noise_is_gaussian_with_the_stated_deviation():
    stats = pytest.importorskip("scipy.stats")
    noise = np.zeros(200_001)
    CentralDP(1.5, noise_seed=1).add_noise(noise, 0, 0.2, 10)
    assert stats.kstest(noise, stats.norm(scale=0.3).cdf).pvalue > 0.01
    assert len(np.unique(noise)) == noise.size


def test_noise_repeats_only_for_the_same_seed_and_context():
    def draw(seed, *context):
        noise = np.zeros(3)
        LocalDP(noise_seed=seed).add_noise(noise, 0, 1, 1, *context)
        return tuple(noise)

    assert draw(1, "a", 1) == draw(1, "a", 1)
    assert len({draw(1, "a", 1), draw(1, "a", 2), draw(1, "b", 1), draw(2, "a", 1), draw(None), draw(None)}) == 6


@pytest.mark.parametrize("clients", [1, 10, 1000])
def test_the_count_and_the_sum_together_cost_what_a_fixed_bound_does(clients):
    privacy = CentralDP(0.8, quantile=0.5, noise_seed=0)
    multiplier, count_noise = privacy.split_noise(clients)
    assert count_noise == max(clients / 20, 0.8)
    assert math.hypot(1 / multiplier, 0.5 / count_noise) == pytest.approx(1 / 0.8)
    sums = np.zeros((1500, 1))
    votes = [privacy.add_noise(total, 0, 2.0, clients, round) for round, total in enumerate(sums)]
    assert (np.std(votes), sums.std()) == pytest.approx((count_noise, 2 * multiplier), rel=0.05)


@pytest.mark.parametrize(("quantile", "first"), [(0.5, 0.01), (0.5, 100.0), (0.2, 0.1), (0.8, 0.1)])
def test_the_adaptive_bound_converges_to_its_quantile(quantile, first):
    privacy = CentralDP(1.0, clip=first, quantile=quantile, noise_seed=3)
    rng, bounds = np.random.default_rng(0), [first]
    for round in range(250):
        votes = sum(clip_change(np.array([norm]), bounds[-1]) for norm in rng.uniform(1, 3, 50))
        noisy = privacy.add_noise(np.zeros(1), votes, bounds[-1], 50, round)
        bounds.append(privacy.adapt_bound(bounds[-1], noisy / 50))
    assert np.mean(bounds[-100:]) == pytest.approx(1 + 2 * quantile, rel=0.03)


@pytest.mark.filterwarnings("ignore:Optimal order")
def test_epsilon_equals_that_of_opacus():
    accountant = pytest.importorskip("opacus.accountants").PRVAccountant()
    accountant.history = [(1.1, 0.02, 300), (2.0, 0.02, 100)]
    sampling = ClientSampling("poisson", 1000, 20.0)
    found = compute_epsilon([NoisyRounds(sampling, 1.1, 300), NoisyRounds(sampling, 2.0, 100)], 1e-5)
    upper = accountant.get_epsilon(1e-5, eps_error=0.005)
    assert upper - 2 * 0.005 <= found <= upper


def test_different_neighbouring_relations_are_not_added_up():
    rounds = [NoisyRounds(ClientSampling(kind, 10, 5), 1.0) for kind in ("poisson", "fixed")]
    with pytest.raises(ConfigError, match="same sampling"):
        compute_epsilon(rounds, 1e-5)


@pytest.mark.parametrize(
    "privacy",
    [CentralDP(), CentralDP(2, sampling="fixed", delta=1e-7), LocalDP(0, quantile=0.5), LocalDP(1, epsilon=2)],
)
def test_settings_are_made_again_from_their_text(privacy):
    assert make_privacy(to_text(privacy)) == privacy


@pytest.mark.parametrize(
    ("given", "problem"),
    [
        ("central(-1)", "noise_multiplier is -1"),
        ("central(1, clip=0)", "clip is 0"),
        ("local(1, delta=1)", "delta is 1"),
        ("central(1, quantile=1)", "quantile is 1"),
        ("central(1, quantile=0.5, count_noise=0.5)", "whole budget"),
        ("central(1, count_noise=3)", "no effect"),
        ("central(1, sampling=cyclic)", "'poisson' or 'fixed'"),
        ("local(epsilon=0)", "epsilon is 0"),
        ("central(noise_cohort=0)", "noise_cohort is 0"),
        ("central(population=10)", "no effect without noise_cohort"),
        ("central(noise_cohort=20, population=10)", "population is 10"),
        ("local(1, seed=3)", "seed"),
        (CentralDP, "Give CentralDP"),
    ],
)
def test_invalid_settings_are_refused(given, problem):
    with pytest.raises(ConfigError, match=problem):
        make_privacy(given)


@pytest.mark.filterwarnings("ignore:Full backward hook")
@pytest.mark.parametrize("by_function", [False, True])
@pytest.mark.parametrize("has_generator", [False, True])
def test_opacus_noise_from_the_seed_of_the_run_gets_a_warning(by_function, has_generator, caplog):
    opacus = pytest.importorskip("opacus")
    import torch

    from rolecall.core.notices import forget_warnings
    from rolecall.learn import TorchModel

    def make_optimizer(parameters, lr):
        generator = torch.Generator().manual_seed(secrets.randbits(63)) if has_generator else None
        options = {"noise_multiplier": 1.0, "max_grad_norm": 1.0, "expected_batch_size": 4, "generator": generator}
        return opacus.optimizers.DPOptimizer(torch.optim.SGD(parameters, lr), **options)

    def train(module, loader, context):
        optimizer = make_optimizer(module.parameters(), context.lr)
        for x, y in loader:
            torch.nn.functional.cross_entropy(module(x), y).backward()
            optimizer.step()

    forget_warnings()
    options = {"train": train} if by_function else {"optimizer": make_optimizer}
    model = TorchModel(opacus.GradSampleModule(torch.nn.Linear(2, 2)), **options)
    data = torch.utils.data.TensorDataset(torch.ones(4, 2), torch.arange(4) % 2)
    first, second = (model.fit(model.parameters(), data, seed=1).params for _ in range(2))
    assert (first != second) == has_generator
    assert caplog.text.count("Opacus takes its noise from the run's seed") == (not has_generator)
