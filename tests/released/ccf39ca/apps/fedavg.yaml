name: fedavg
parameters: {rounds: 2}
nodes:
  server: {}
  client[1-3]: {}
roles:
  server:
    coordinator:
      class: rolecall.architectures.base.coordinators:Coordinator
      options: {rounds: '${rounds}', quorum: 0.5, deadline_s: null}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        test_data:
          factory: rolecall.learn.data.loading:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base.testers:Tester]
    selector:
      class: rolecall.architectures.base.selectors:RandomSelector
      options: {fraction: 1.0}
    aggregator: {class: rolecall.architectures.base.aggregators:CollectiveAggregator}
  client[1-3]:
    trainer:
      class: rolecall.architectures.base.trainers:Trainer
      options: {epochs: 1, batch_size: 32, lr: 0.1, keep_optimizer: false}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn.data.loading:shard
          options: {dataset: digits, partition: iid, index: $ordinal, of: $count}
relationships:
  server: {trainers: client*/trainer}
start: server/coordinator.run
seed: 3
