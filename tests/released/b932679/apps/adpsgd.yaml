name: adpsgd
parameters: {tries: 4, deadline_s: 5.0, partition: iid, rounds: 2, lr: 0.3, local_steps: 1, batch_size: 32, 
    test_every: 10}
nodes:
  node[1-2]: {}
roles:
  node[1-2]:
    worker:
      class: rolecall.architectures.adpsgd:ADPSGDWorker
      options: {rounds: '${rounds}', lr: '${lr}', local_steps: '${local_steps}', batch_size: '${batch_size}', 
          test_every: '${test_every}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn:shard
          options: {dataset: digits, partition: '${partition}', index: $ordinal, of: $count}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base:Tester]
    aggregator:
      class: rolecall.architectures.adpsgd:ExchangeAggregator
      options: {tries: '${tries}', deadline_s: '${deadline_s}'}
relationships:
  node*/aggregator: {neighbours: node*/aggregator}
  node*/worker: {peer_replicas: node*/worker}
seed: 3
