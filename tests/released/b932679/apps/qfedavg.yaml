name: qfedavg
parameters: {partition: iid, rounds: 2, quorum: 0.5, deadline_s: null, fraction: 1.0, epochs: 1, batch_size: 
    32, lr: 0.1, keep_optimizer: false, q: 1.0}
nodes:
  server: {}
  client[1-3]: {}
roles:
  server:
    coordinator:
      class: rolecall.architectures.qfedavg:FairCoordinator
      options: {rounds: '${rounds}', quorum: '${quorum}', deadline_s: '${deadline_s}', q: '${q}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base:Tester]
    selector:
      class: rolecall.architectures.base:RandomSelector
      options: {fraction: '${fraction}'}
    aggregator: {class: rolecall.architectures.base:CollectiveAggregator}
  client[1-3]:
    trainer:
      class: rolecall.architectures.qfedavg:LossReportingTrainer
      options: {epochs: '${epochs}', batch_size: '${batch_size}', lr: '${lr}', keep_optimizer: '${keep_optimizer}'}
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
