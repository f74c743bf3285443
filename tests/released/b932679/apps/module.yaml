name: fedavg
parameters: {partition: iid, rounds: 2, quorum: 0.5, deadline_s: null, fraction: 1.0, epochs: 1, batch_size: 
    32, lr: 0.1, keep_optimizer: false}
nodes:
  server: {}
  client[1-2]: {}
roles:
  server:
    coordinator:
      class: rolecall.architectures.base:Coordinator
      options: {rounds: '${rounds}', quorum: '${quorum}', deadline_s: '${deadline_s}'}
      elements:
        model:
          factory: rolecall.architectures.base:made_model
          options:
            make: {$import: stored_module:Net}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base:Tester]
    selector:
      class: rolecall.architectures.base:RandomSelector
      options: {fraction: '${fraction}'}
    aggregator: {class: rolecall.architectures.base:CollectiveAggregator}
  client[1-2]:
    trainer:
      class: rolecall.architectures.base:Trainer
      options: {epochs: '${epochs}', batch_size: '${batch_size}', lr: '${lr}', keep_optimizer: '${keep_optimizer}'}
      elements:
        model:
          factory: rolecall.architectures.base:made_model
          options:
            make: {$import: stored_module:Net}
        data:
          factory: rolecall.learn:shard
          options: {dataset: digits, partition: '${partition}', index: $ordinal, of: $count}
relationships:
  server: {trainers: client*/trainer}
start: server/coordinator.run
model: server/coordinator
seed: 3
