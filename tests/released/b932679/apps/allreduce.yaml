name: ring-allreduce
parameters: {partition: iid, rounds: 2, lr: 0.5, batch_size: 32, test_every: 10}
nodes:
  node[1-2]: {}
roles:
  node[1-2]:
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
      extensions: [rolecall.architectures.base:Tester]
    aggregator: {class: rolecall.architectures.allreduce:RingAllReduce}
  node1:
    coordinator:
      class: rolecall.architectures.allreduce:StepCoordinator
      options: {rounds: '${rounds}'}
relationships:
  node*/aggregator: {members: node*/aggregator}
  node*/worker: {peer_replicas: node*/worker}
  node1/coordinator: {workers: node*/worker}
start: node1/coordinator.run
seed: 3
