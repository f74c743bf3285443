name: adpsgd
parameters: {rounds: 2}
nodes:
  node[1-2]: {}
roles:
  node[1-2]:
    worker:
      class: rolecall.architectures.adpsgd:ADPSGDWorker
      options: {rounds: '${rounds}', lr: 0.3}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn.data.loading:shard
          options: {dataset: digits, partition: iid, index: $ordinal, of: $count}
        test_data:
          factory: rolecall.learn.data.loading:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base.testers:Tester]
    aggregator:
      class: rolecall.architectures.adpsgd:ExchangeAggregator
      options: {tries: 4, deadline_s: 5.0}
relationships:
  node*/aggregator: {neighbours: node*/aggregator}
seed: 3
