name: ring-allreduce
parameters:
  partition: iid
  rounds: 6
  lr: 0.5
  batch_size: 32
  test_every: 1
  early_stopping: {patience: 3, metric: null, min_delta: 0.0, mode: null}
nodes:
  node[1-4]: {}
roles:
  node[1-4]:
    worker:
      class: rolecall.architectures.allreduce:AllReduceWorker
      options: {rounds: '${rounds}', lr: '${lr}', batch_size: '${batch_size}', test_every: '${test_every}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn:shard
          options: {dataset: digits, partition: '${partition}', index: $ordinal, of: $count}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
        early_stopping:
          class: rolecall.learn:EarlyStopping
          options: {patience: '${early_stopping.patience}', metric: '${early_stopping.metric}', min_delta: '${early_stopping.min_delta}',
            mode: '${early_stopping.mode}'}
      extensions: [rolecall.architectures.base:Tester, rolecall.architectures.base:PeerEarlyStopper]
    aggregator: {class: rolecall.architectures.allreduce:RingAllReduce}
  node1:
    coordinator:
      class: rolecall.architectures.allreduce:StepCoordinator
      options: {rounds: '${rounds}'}
      extensions: [rolecall.architectures.allreduce:StopsWithWorkers]
relationships:
  node*/aggregator: {members: node*/aggregator}
  node*/worker: {peer_replicas: node*/worker, stopping_peers: node*/worker}
  node1/coordinator: {workers: node*/worker}
start: node1/coordinator.run
seed: 3
