name: adpsgd
parameters: {rounds: 2}
nodes:
  node[1-2]: {}
roles:
  node1:
    worker:
      class: rolecall.architectures.adpsgd:ADPSGDWorker
      options: {rounds: 2, lr: 0.3}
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
      class: rolecall.architectures.adpsgd:ADPSGDWorker
      options: {rounds: 2, lr: 0.3}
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
    aggregator:
      class: rolecall.architectures.adpsgd:ExchangeAggregator
      options: {tries: 4}
relationships:
  node*/aggregator: {neighbours: node*/aggregator}
seed: 3
