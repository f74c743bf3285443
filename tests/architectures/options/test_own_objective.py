"""An objective that one trainer makes from what the server has sent to it."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg, fedbuff, fedrep, fedsgd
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


@pytest.mark.parametrize(
    ("builder", "role", "options"),
    [
        (fedsgd, "client*/trainer", {"objective": Objective()}),
        (fedbuff, "client*/trainer", {}),
        (dpsgd, "*/worker", {}),
    ],
)
def test_other_roles_that_train_apply_it_too(builder, role, options):
    data, pull = [make_data(at) for at in range(3)], Pull(torch.ones(2))

    class Own(rc.Extension):
        own_objective = (pull,)

    def build(**options):
        return builder.app(make_net(), data, test=data[0], rounds=2, seed=1, **options)

    def extend(app):
        base = next(spec.class_ for specs in app.roles.values() for name, spec in specs.items() if name in role)
        return rc.replace(app, role, rc.RoleSpec(base, extensions=[Own]))

    own, common, plain = (
        rc.run_sync(app, engine="sim").final for app in (extend(build(**options)), build(objective=pull), build())
    )
    assert own == common != plain
    if options:
        with pytest.raises(rc.errors.ApplicationFailed, match="Also give objective="):
            rc.run_sync(extend(build()), engine="sim")
