name: fedprox
parameters: {rounds: 2}
nodes:
  server: {}
  client[1-3]: {}
roles:
  server:
    coordinator:
      class: rolecall.architectures.roles.rounds:Coordinator
      options: {rounds: 2, quorum: 1.0, deadline_s: null}
      elements:
        model: {class: 'rolecall.learn.models:LogisticRegression'}
        test_data:
          factory: rolecall.learn.data:test_set
          options: {dataset: digits}
      extensions: ['rolecall.architectures.roles.testing:Tester']
    selector:
      class: rolecall.architectures.roles.selecting:RandomSelector
      options: {fraction: 1.0}
    aggregator: {class: 'rolecall.architectures.roles.aggregators:CollectiveAggregator'}
  client1:
    trainer:
      class: rolecall.architectures.fedprox:ProximalTrainer
      options: {epochs: 1, batch_size: 32, lr: 0.1, mu: 0.1}
      elements:
        model: {class: 'rolecall.learn.models:LogisticRegression'}
        data:
          factory: rolecall.learn.data:shard
          options: {dataset: digits, partition: iid, of: 3, index: 0}
  client2:
    trainer:
      class: rolecall.architectures.fedprox:ProximalTrainer
      options: {epochs: 1, batch_size: 32, lr: 0.1, mu: 0.1}
      elements:
        model: {class: 'rolecall.learn.models:LogisticRegression'}
        data:
          factory: rolecall.learn.data:shard
          options: {dataset: digits, partition: iid, of: 3, index: 1}
  client3:
    trainer:
      class: rolecall.architectures.fedprox:ProximalTrainer
      options: {epochs: 1, batch_size: 32, lr: 0.1, mu: 0.1}
      elements:
        model: {class: 'rolecall.learn.models:LogisticRegression'}
        data:
          factory: rolecall.learn.data:shard
          options: {dataset: digits, partition: iid, of: 3, index: 2}
relationships:
  server: {trainers: client*/trainer}
start: server/coordinator.run
seed: 3
