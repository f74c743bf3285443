name: ring-allreduce
parameters: {rounds: 2}
nodes:
  node[1-2]: {}
roles:
  node[1-2]:
    worker:
      class: rolecall.architectures.allreduce:AllReduceWorker
      options: {rounds: '${rounds}', lr: 0.5}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn.data.loading:shard
          options: {dataset: digits, partition: iid, index: $ordinal, of: $count}
        test_data:
          factory: rolecall.learn.data.loading:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base.testers:Tester]
    aggregator: {class: rolecall.architectures.allreduce:RingAllReduce}
  node1:
    coordinator:
      class: rolecall.architectures.allreduce:StepCoordinator
      options: {rounds: '${rounds}'}
relationships:
  node*/aggregator: {members: node*/aggregator}
  node1/coordinator: {workers: node*/worker}
start: node1/coordinator.run
seed: 3
