name: fedavg
parameters: {rounds: 2}
nodes:
  server: {}
  client[1-2]: {}
roles:
  server:
    coordinator:
      class: rolecall.architectures.roles.rounds:Coordinator
      options: {rounds: 2, quorum: 1.0, deadline_s: null}
      elements:
        model:
          factory: rolecall.architectures.workloads:made_model
          options:
            make: {$import: 'stored_module:Net'}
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
      class: rolecall.architectures.roles.learners:Trainer
      options: {epochs: 1, batch_size: 32, lr: 0.1}
      elements:
        model:
          factory: rolecall.architectures.workloads:made_model
          options:
            make: {$import: 'stored_module:Net'}
        data:
          factory: rolecall.learn.data:shard
          options: {dataset: digits, partition: iid, of: 2, index: 0}
  client2:
    trainer:
      class: rolecall.architectures.roles.learners:Trainer
      options: {epochs: 1, batch_size: 32, lr: 0.1}
      elements:
        model:
          factory: rolecall.architectures.workloads:made_model
          options:
            make: {$import: 'stored_module:Net'}
        data:
          factory: rolecall.learn.data:shard
          options: {dataset: digits, partition: iid, of: 2, index: 1}
relationships:
  server: {trainers: client*/trainer}
start: server/coordinator.run
seed: 3
