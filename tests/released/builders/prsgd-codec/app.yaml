name: prsgd
parameters: {budget_s: null, deadline_s: null, codec: half, epochs: null, keep_optimizer: true, partition: iid,
  rounds: 6, lr: 0.3, local_steps: 2, batch_size: 32, test_every: 1}
nodes:
  node[1-4]: {}
roles:
  node[1-4]:
    worker:
      class: rolecall.architectures.prsgd:RestartedWorker
      options: {rounds: '${rounds}', lr: '${lr}', local_steps: '${local_steps}', batch_size: '${batch_size}', 
          test_every: '${test_every}', budget_s: '${budget_s}', deadline_s: '${deadline_s}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn:shard
          options: {dataset: digits, partition: '${partition}', index: $ordinal, of: $count}
        codec:
          factory: rolecall.architectures.base:make_dense_codec
          options: {given: '${codec}'}
        local_training:
          class: rolecall.architectures.base:LocalTraining
          options: {epochs: '${epochs}', keep_optimizer: '${keep_optimizer}'}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base:Tester]
relationships:
  node*/worker: {members: node*/worker}
seed: 3
