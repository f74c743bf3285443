name: hfl
parameters: {rounds: 2}
nodes:
  macro: {}
  cell[1-2]: {}
  device[1-3]: {}
roles:
  macro:
    coordinator:
      class: rolecall.architectures.roles.rounds:Coordinator
      options: {rounds: 2}
      elements:
        model: {class: 'rolecall.learn.models:LogisticRegression'}
        test_data:
          factory: rolecall.learn.data:test_set
          options: {dataset: digits}
      extensions: ['rolecall.architectures.roles.testing:Tester']
    selector: {class: 'rolecall.architectures.roles.selecting:RandomSelector'}
    aggregator:
      class: rolecall.architectures.roles.aggregators:CollectiveAggregator
      elements:
        rule:
          class: rolecall.learn.rules:WeightedMean
          options: {weighting: equal}
  cell*:
    cell:
      class: rolecall.architectures.hfl:Cell
      options: {steps: 4, lr: 0.1}
  device1:
    trainer:
      class: rolecall.architectures.roles.gradients:GradientTrainer
      options: {batch_size: 32, lr: 0.1}
      elements:
        model: {class: 'rolecall.learn.models:LogisticRegression'}
        data:
          factory: rolecall.learn.data:shard
          options: {dataset: digits, partition: iid, of: 3, index: 0}
  device2:
    trainer:
      class: rolecall.architectures.roles.gradients:GradientTrainer
      options: {batch_size: 32, lr: 0.1}
      elements:
        model: {class: 'rolecall.learn.models:LogisticRegression'}
        data:
          factory: rolecall.learn.data:shard
          options: {dataset: digits, partition: iid, of: 3, index: 1}
  device3:
    trainer:
      class: rolecall.architectures.roles.gradients:GradientTrainer
      options: {batch_size: 32, lr: 0.1}
      elements:
        model: {class: 'rolecall.learn.models:LogisticRegression'}
        data:
          factory: rolecall.learn.data:shard
          options: {dataset: digits, partition: iid, of: 3, index: 2}
relationships:
  macro: {trainers: cell*/cell}
  cell1: {devices: 'device[1-1]/trainer'}
  cell2: {devices: 'device[2-3]/trainer'}
start: macro/coordinator.run
seed: 3
