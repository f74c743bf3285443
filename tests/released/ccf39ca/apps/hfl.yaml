name: hfl
parameters: {rounds: 2}
nodes:
  macro: {}
  cell[1-2]: {}
  device[1-3]: {}
roles:
  macro:
    coordinator:
      class: rolecall.architectures.base.coordinators:Coordinator
      options: {rounds: '${rounds}', quorum: 0.5}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        test_data:
          factory: rolecall.learn.data.loading:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base.testers:Tester]
    selector: {class: rolecall.architectures.base.selectors:RandomSelector}
    aggregator:
      class: rolecall.architectures.base.aggregators:CollectiveAggregator
      elements:
        rule:
          class: rolecall.learn.merging:WeightedMean
          options: {weighting: equal}
  cell*:
    cell:
      class: rolecall.architectures.hfl:Cell
      options: {steps: 4, lr: 0.1, quorum: 0.5, deadline_s: null}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
  device[1-3]:
    trainer:
      class: rolecall.architectures.base.trainers:GradientTrainer
      options: {batch_size: 32, lr: 0.1}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn.data.loading:shard
          options: {dataset: digits, partition: iid, index: $ordinal, of: $count}
relationships:
  macro: {trainers: cell*/cell}
  cell1: {devices: 'device[1-1]/trainer'}
  cell2: {devices: 'device[2-3]/trainer'}
start: macro/coordinator.run
seed: 3
