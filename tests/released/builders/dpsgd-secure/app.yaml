name: dpsgd
parameters: {epochs: null, keep_optimizer: true, topology: ring, sharing: null, deadline_s: null, partition: 
    iid, rounds: 6, lr: 0.3, local_steps: 1, batch_size: 32, test_every: 1, secure: secagg()}
nodes:
  node[1-4]: {}
roles:
  node[1-4]:
    worker:
      class: rolecall.architectures.dpsgd:DPSGDNode
      options: {rounds: '${rounds}', lr: '${lr}', local_steps: '${local_steps}', batch_size: '${batch_size}', 
          test_every: '${test_every}', deadline_s: '${deadline_s}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn:shard
          options: {dataset: digits, partition: '${partition}', index: $ordinal, of: $count}
        local_training:
          class: rolecall.architectures.base:LocalTraining
          options: {epochs: '${epochs}', keep_optimizer: '${keep_optimizer}'}
        changing_graph:
          factory: rolecall.architectures.base:make_graph
          options: {topology: '${topology}', role: worker, count: $count, has_labels: true}
        sharing_method:
          factory: rolecall.architectures.base:make_optional_sharing
          options: {given: '${sharing}'}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
        secure:
          factory: rolecall.learn.privacy:make_secure
          options: {given: '${secure}'}
      extensions: [rolecall.architectures.base:Tester, rolecall.architectures.dpsgd:SecureMixing]
relationships:
  node*/worker:
    neighbours: {topology: '${topology}', of: node*/worker}
seed: 3
