name: wagma
parameters: {rounds: 2}
nodes:
  node[1-2]: {}
roles:
  node1:
    worker:
      class: rolecall.architectures.wagma:WAGMAWorker
      options: {rounds: 2, lr: 0.3, tau: 10}
      elements:
        model: {class: 'rolecall.learn.models:LogisticRegression'}
        test_data:
          factory: rolecall.learn.data:test_set
          options: {dataset: digits}
        data:
          factory: rolecall.learn.data:shard
          options: {dataset: digits, partition: iid, of: 2, index: 0}
      extensions: ['rolecall.architectures.roles.testing:Tester']
  node2:
    worker:
      class: rolecall.architectures.wagma:WAGMAWorker
      options: {rounds: 2, lr: 0.3, tau: 10}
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
    group:
      class: rolecall.architectures.wagma:GroupAggregator
      options: {size: 4}
    aggregator: {class: 'rolecall.architectures.butterfly_allreduce:ButterflyAllReduce'}
relationships:
  node*/group: {members: node*/group}
  node*/aggregator: {members: node*/aggregator}
seed: 3
