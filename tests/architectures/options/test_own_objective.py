"""An objective that one trainer makes from what the server has sent to it."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg, fedbuff, fedrep, fedsgd, prsgd, selsync
from rolecall.architectures.base import GradientTrainer
from rolecall.learn import Objective, ProximalTerm, TorchModel, Update


def make_net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 2))


def make_data(seed):
    x = torch.randn(8, 4, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, (x[:, 0] > 0).long())


class Pull(Objective):
    target: torch.Tensor

    def penalty(self, net, inputs, outputs, context):
        return (outputs - self.target).square().mean()


class Pulled(fedavg.Trainer):
    @rc.task
    async def train_with(self, params: rc.Tensors, round: int, given: rc.Tensors) -> Update:
        self.own_objective = Pull(given.torch()["target"])
        return await self.train(params, round)


class Sending(fedavg.Coordinator):
    trainers: rc.Group[Pulled] = rc.many()

    async def ask(self, chosen, round, params):
        given = {who: rc.Tensors({"target": torch.tensor([float(at), round])}) for at, who in enumerate(chosen)}
        return await self.call_round(self.trainers.only(chosen), Pulled.train_with, params, round, given)


def train_serially(mu):
    state = make_net().state_dict()
    for round in (1, 2):
        nets = [make_net() for _ in range(3)]
        for at, net in enumerate(nets):
            net.load_state_dict(state)
            optimizer, (x, y) = torch.optim.SGD(net.parameters(), 0.1), make_data(at).tensors
            for _ in range(2):
                optimizer.zero_grad()
                loss = nn.functional.cross_entropy(net(x), y) + (net(x) - torch.tensor([at, round])).square().mean()
                (loss + sum((p - state[name]).square().sum() for name, p in net.named_parameters()) * mu / 2).backward()
                optimizer.step()
        state = {name: sum(net.state_dict()[name] for net in nets) / 3 for name in state}
    return state


@pytest.mark.sample(2)
@pytest.mark.parametrize("engine", ["sim", "local"])
@pytest.mark.parametrize(("mu", "batched"), [(0, False), (0.5, False), (0, True)])
def test_each_client_minimizes_its_own_objective(mu, batched, engine):
    model, options = TorchModel(make_net(), batched=batched), {"objective": ProximalTerm(mu)} if mu else {}
    data, roles = [make_data(at) for at in range(3)], {"trainer": Pulled, "coordinator": Sending}
    app = fedavg.app(model, data, test=data[0], rounds=2, epochs=2, batch_size=8, lr=0.1, **roles, **options)
    found = rc.run_sync(app, engine=engine, seed=1).final.torch()
    torch.testing.assert_close(dict(found), train_serially(mu))


def test_it_applies_beside_the_objective_of_an_algorithm():
    class Own(fedrep.FedRepTrainer):
        async def fitted(self, params, step, seed):
            self.own_objective = Pull(torch.ones(2))
            return await super().fitted(params, step, seed)

    data = [(make_data(at), make_data(at + 3)) for at in range(3)]
    options = {"trainer": Own}, {"objective": Pull(torch.ones(2))}, {}
    own, common, plain = (rc.run_sync(fedrep.app(make_net(), data, rounds=2, seed=1, **each)).final for each in options)
    assert own == common != plain


class Shrink(Objective):
    def on_end(self, net, context):
        for parameter in net.parameters():
            parameter.data *= 0.9


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("builder", "role", "objective", "options"),
    [
        (fedsgd, "client*/trainer", Pull(torch.ones(2)), {}),
        (fedbuff, "client*/trainer", Pull(torch.ones(2)), {}),
        (dpsgd, "*/worker", Pull(torch.ones(2)), {}),
        (selsync, "*/worker", Shrink(), {}),
        (prsgd, "*/worker", ProximalTerm(1.0), {"budget_s": 0.5, "devices": "edge"}),
    ],
)
def test_other_roles_that_train_apply_it_too(builder, role, objective, options):
    data = [make_data(at) for at in range(3)]

    class Own(rc.Extension):
        own_objective = (objective,)

    def build(**more):
        return builder.app(make_net(), data, test=data[0], rounds=2, seed=1, **options, **more)

    def extend(app):
        base = next(spec.class_ for specs in app.roles.values() for name, spec in specs.items() if name in role)
        return rc.replace(app, role, rc.RoleSpec(base, extensions=[Own]))

    apps = extend(build()), extend(build(objective=Objective())), build(objective=objective), build()
    alone, beside, common, plain = (rc.run_sync(app, engine="sim").final for app in apps)
    assert alone == beside == common != plain


def test_a_role_that_sends_gradients_needs_the_keyword_only_to_keep_a_state():
    class Counting(Objective):
        def penalty(self, net, inputs, outputs, context):
            context.state["count"] = context.state.get("count", torch.zeros(())) + 1
            return context.state["count"] * outputs.square().mean()

    class Own(GradientTrainer):
        own_objective = Counting()

    def run(**options):
        return rc.run_sync(fedsgd.app(make_net(), [make_data(0)], rounds=3, seed=1, **options), engine="sim").final

    assert run(trainer=Own, objective=Objective()) == run(objective=Counting()) != run()
    with pytest.raises(rc.errors.ApplicationFailed, match=r"context\.state.*Also give objective="):
        run(trainer=Own)


def test_one_without_any_known_method_is_refused():
    class Idle(Objective):
        def loss(self, net):
            return 0

    class Own(fedavg.Trainer):
        own_objective = Idle()

    with pytest.raises(rc.errors.ApplicationFailed, match="Idle has no effect"):
        rc.run_sync(fedavg.app(make_net(), [make_data(0)], rounds=1, trainer=Own), engine="sim")
