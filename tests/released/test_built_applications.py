"""Programs of the releases change a builder's application with `structs.replace`."""

from __future__ import annotations

from msgspec import structs

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import MLP


def test_replacing_the_parameters_keeps_the_other_options_of_the_builder(tmp_path):
    built = fedavg.app(MLP, "digits", clients=2, lr=0.25, partition="shards(2)")
    app = structs.replace(built, parameters={"rounds": 2})
    rc.save(app, tmp_path / "app.yaml")
    for expanded in rc.expand(app), rc.expand(rc.load(tmp_path / "app.yaml")):
        trainer = expanded.roles["client2"]["trainer"]
        assert trainer.options["lr"] == 0.25 and trainer.elements["data"].options["partition"] == "shards(2)"
        assert expanded.roles["server"]["coordinator"].options["rounds"] == 2
