name: fedsgd
parameters: {partition: iid, rounds: 2, quorum: 0.5, deadline_s: null, lr: 0.1, fraction: 1.0, batch_size: 
    null}
nodes:
  server: {}
  client[1-3]: {}
roles:
  server:
    coordinator:
      class: rolecall.architectures.fedsgd:GradientCoordinator
      options: {rounds: '${rounds}', quorum: '${quorum}', deadline_s: '${deadline_s}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base:Tester]
    selector:
      class: rolecall.architectures.base:RandomSelector
      options: {fraction: '${fraction}'}
    aggregator:
      class: rolecall.architectures.base:GradientAggregator
      options: {lr: '${lr}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
  client[1-3]:
    trainer:
      class: rolecall.architectures.base:GradientTrainer
      options: {batch_size: '${batch_size}', lr: '${lr}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn:shard
          options: {dataset: digits, partition: '${partition}', index: $ordinal, of: $count}
relationships:
  server: {trainers: client*/trainer}
start: server/coordinator.run
model: server/coordinator
seed: 3
