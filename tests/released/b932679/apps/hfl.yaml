name: hfl
parameters: {partition: iid, quorum: 0.5, deadline_s: null, rounds: 2, lr: 0.1, batch_size: 32, steps: 4}
nodes:
  macro: {}
  cell[1-2]: {}
  device[1-3]: {}
roles:
  macro:
    coordinator:
      class: rolecall.architectures.base:Coordinator
      options: {rounds: '${rounds}', quorum: '${quorum}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
        head_deadline_s:
          factory: rolecall.architectures.base:derive_deadline
          options:
            deadline_s: ${deadline_s}
            steps: ['${steps}']
        head_count: {value: 2}
      extensions: [rolecall.architectures.base:Tester, rolecall.architectures.hfl:CellKeeper]
    selector: {class: rolecall.architectures.base:RandomSelector}
    aggregator:
      class: rolecall.architectures.base:CollectiveAggregator
      elements:
        rule:
          class: rolecall.learn:WeightedMean
          options: {weighting: equal}
  cell*:
    cell:
      class: rolecall.architectures.hfl:Cell
      options: {lr: '${lr}', quorum: '${quorum}', deadline_s: '${deadline_s}', steps: '${steps}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
  device[1-3]:
    trainer:
      class: rolecall.architectures.base:GradientTrainer
      options: {batch_size: '${batch_size}', lr: '${lr}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn:shard
          options: {dataset: digits, partition: '${partition}', index: $ordinal, of: $count}
relationships:
  macro: {trainers: cell*/cell, heads: cell*/cell, leaves: device*/trainer}
  cell1: {devices: 'device[1-1]/trainer'}
  cell2: {devices: 'device[2-3]/trainer'}
start: macro/coordinator.run
model: macro/coordinator
seed: 3
