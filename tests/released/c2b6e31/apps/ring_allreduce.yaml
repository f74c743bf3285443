name: ring-allreduce
parameters: {rounds: 2}
nodes:
  node[1-2]: {}
roles:
  node1:
    worker:
      class: rolecall.architectures.allreduce:AllReduceWorker
      options: {rounds: 2, lr: 0.5}
      elements:
        model: {class: 'rolecall.learn.models:LogisticRegression'}
        test_data:
          factory: rolecall.learn.data:test_set
          options: {dataset: digits}
        data:
          factory: rolecall.learn.data:shard
          options: {dataset: digits, partition: iid, of: 2, index: 0}
      extensions: ['rolecall.architectures.roles.testing:Tester']
    coordinator:
      class: rolecall.architectures.allreduce:StepCoordinator
      options: {rounds: 2}
  node2:
    worker:
      class: rolecall.architectures.allreduce:AllReduceWorker
      options: {rounds: 2, lr: 0.5}
      elements:
        model: {class: 'rolecall.learn.models:LogisticRegression'}
        test_data:
          factory: rolecall.learn.data:test_set
          options: {dataset: digits}
        data:
          factory: rolecall.learn.data:shard
          options: {dataset: digits, partition: iid, of: 2, index: 1}
      extensions: ['rolecall.architectures.roles.testing:Tester']
  node*:
    aggregator: {class: 'rolecall.architectures.ring_allreduce:RingAllReduce'}
relationships:
  node*/aggregator: {members: node*/aggregator}
  node1/coordinator: {workers: node*/worker}
start: node1/coordinator.run
seed: 3
