name: dpsgd
parameters:
  epochs: null
  keep_optimizer: true
  topology: ring
  sharing: choco(0.3)
  deadline_s: null
  partition: iid
  rounds: 6
  lr: 0.3
  local_steps: 1
  batch_size: 32
  test_every: 1
  early_stopping: {patience: 3, metric: null, min_delta: 0.0, mode: null}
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
        early_stopping:
          class: rolecall.learn:EarlyStopping
          options: {patience: '${early_stopping.patience}', metric: '${early_stopping.metric}', min_delta: '${early_stopping.min_delta}',
            mode: '${early_stopping.mode}'}
      extensions: [rolecall.architectures.base:Tester, rolecall.architectures.base:PeerEarlyStopper]
relationships:
  node*/worker:
    neighbours: {topology: '${topology}', of: node*/worker}
    stopping_peers: node*/worker
seed: 3
