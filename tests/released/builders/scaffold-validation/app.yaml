name: scaffold
parameters:
  rounds: 6
  quorum: 0.5
  deadline_s: null
  fraction: 1.0
  epochs: 1
  batch_size: {$import: rolecall.learn:DEFAULT_BATCH_SIZE}
  lr: 0.1
  keep_optimizer: false
  test_every: 2
nodes:
  server: {}
  client[1-4]: {}
roles:
  server:
    coordinator:
      class: rolecall.architectures.scaffold:ControlledCoordinator
      options: {rounds: '${rounds}', quorum: '${quorum}', deadline_s: '${deadline_s}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
        test_interval:
          factory: rolecall.architectures.base:make_test_interval
          options: {test_every: '${test_every}'}
      extensions: [rolecall.architectures.base:Tester, rolecall.architectures.base:OnDemandValidator]
    selector:
      class: rolecall.architectures.base:RandomSelector
      options: {fraction: '${fraction}'}
    aggregator: {class: rolecall.architectures.base:CollectiveAggregator}
  client[1-4]:
    trainer:
      class: rolecall.architectures.scaffold:ControlledTrainer
      options: {epochs: '${epochs}', batch_size: '${batch_size}', lr: '${lr}', keep_optimizer: '${keep_optimizer}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.architectures.base:own_data
          options:
            read: {$import: tests.released.builder_checkpoints:read_site}
            index: $ordinal
relationships:
  server: {trainers: client*/trainer}
start: server/coordinator.run
model: server/coordinator
seed: 3
