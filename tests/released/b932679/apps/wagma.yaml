name: wagma
parameters: {size: 4, tau: 10, partition: iid, rounds: 2, lr: 0.3, local_steps: 1, batch_size: 32, test_every: 
    10}
nodes:
  node[1-2]: {}
roles:
  node[1-2]:
    worker:
      class: rolecall.architectures.wagma:WAGMAWorker
      options: {rounds: '${rounds}', lr: '${lr}', local_steps: '${local_steps}', batch_size: '${batch_size}', 
          test_every: '${test_every}', tau: '${tau}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn:shard
          options: {dataset: digits, partition: '${partition}', index: $ordinal, of: $count}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base:Tester]
    group:
      class: rolecall.architectures.wagma:GroupAggregator
      options: {size: '${size}'}
    aggregator: {class: rolecall.architectures.allreduce:ButterflyAllReduce}
relationships:
  node*/group: {members: node*/group}
  node*/aggregator: {members: node*/aggregator}
  node*/worker: {peer_replicas: node*/worker}
seed: 3
