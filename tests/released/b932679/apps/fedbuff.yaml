name: fedbuff
parameters: {partition: iid, lr: 0.1, rounds: 2, quorum: 0.5, deadline_s: null, buffer_size: 10, server_lr: 
    1.0, distinct: false, discount: polynomial, discount_a: 0.5, discount_b: 4, max_staleness: null, 
    concurrency: null, batch_size: 32, epochs: 1, keep_optimizer: false}
nodes:
  server: {}
  client[1-3]: {}
roles:
  server:
    coordinator:
      class: rolecall.architectures.fedbuff:FedBuffServer
      options: {rounds: '${rounds}', quorum: '${quorum}', deadline_s: '${deadline_s}', buffer_size: '${buffer_size}',
        server_lr: '${server_lr}', distinct: '${distinct}', discount: '${discount}', discount_a: '${discount_a}',
        discount_b: '${discount_b}', max_staleness: '${max_staleness}', concurrency: '${concurrency}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base:Tester]
  client[1-3]:
    trainer:
      class: rolecall.architectures.base:PushWorker
      options: {batch_size: '${batch_size}', lr: '${lr}', epochs: '${epochs}', keep_optimizer: '${keep_optimizer}',
        pushes: change}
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
