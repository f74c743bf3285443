name: ps
parameters: {partition: iid, lr: 0.1, rounds: 2, quorum: 0.5, deadline_s: null, batch_size: 32}
nodes:
  server: {}
  client[1-3]: {}
roles:
  server:
    coordinator:
      class: rolecall.architectures.ssp:StaleSynchronousServer
      options: {rounds: '${rounds}', quorum: '${quorum}', deadline_s: '${deadline_s}', lr: '${lr}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base:Tester]
  client[1-3]:
    trainer:
      class: rolecall.architectures.base:PushWorker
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
