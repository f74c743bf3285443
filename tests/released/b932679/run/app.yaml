name: fedavg
parameters: {partition: iid, rounds: 2, quorum: 0.5, deadline_s: null, fraction: 1.0, epochs: 1, batch_size: 
    32, lr: 0.1, keep_optimizer: false}
nodes:
  server: {}
  client1: {}
  client2: {}
  client3: {}
roles:
  server:
    coordinator:
      class: rolecall.architectures.base:Coordinator
      options: {rounds: 2, quorum: 0.5, deadline_s: null}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base:Tester]
    selector:
      class: rolecall.architectures.base:RandomSelector
      options: {fraction: 1.0}
    aggregator: {class: rolecall.architectures.base:CollectiveAggregator}
  client1:
    trainer:
      class: rolecall.architectures.base:Trainer
      options: {epochs: 1, batch_size: 32, lr: 0.1, keep_optimizer: false}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn:shard
          options: {dataset: digits, partition: iid, index: 0, of: 3}
  client2:
    trainer:
      class: rolecall.architectures.base:Trainer
      options: {epochs: 1, batch_size: 32, lr: 0.1, keep_optimizer: false}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn:shard
          options: {dataset: digits, partition: iid, index: 1, of: 3}
  client3:
    trainer:
      class: rolecall.architectures.base:Trainer
      options: {epochs: 1, batch_size: 32, lr: 0.1, keep_optimizer: false}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn:shard
          options: {dataset: digits, partition: iid, index: 2, of: 3}
relationships:
  server: {trainers: client*/trainer}
start: [server/coordinator.run]
model: server/coordinator
seed: 3
import_from: [../apps]
expanded: true
