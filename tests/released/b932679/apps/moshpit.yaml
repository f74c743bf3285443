name: moshpit
parameters: {codec: null, epochs: null, keep_optimizer: true, group_size: 4, averages: 1, deadline_s: 30.0, 
    partition: iid, rounds: 2, lr: 0.3, local_steps: 1, batch_size: 32, test_every: 10}
nodes:
  node[1-3]: {}
roles:
  node[1-3]:
    worker:
      class: rolecall.architectures.moshpit:MoshpitWorker
      options: {rounds: '${rounds}', lr: '${lr}', local_steps: '${local_steps}', batch_size: '${batch_size}', 
          test_every: '${test_every}', group_size: '${group_size}', averages: '${averages}', deadline_s: '${deadline_s}'}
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
        planned_peers:
          factory: rolecall.architectures.moshpit:list_planned_peers
          options: {count: $count}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base:Tester]
relationships:
  node*/worker: {members: node*/worker}
seed: 3
