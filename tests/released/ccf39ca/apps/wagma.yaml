name: wagma
parameters: {rounds: 2}
nodes:
  node[1-2]: {}
roles:
  node[1-2]:
    worker:
      class: rolecall.architectures.wagma:WAGMAWorker
      options: {rounds: '${rounds}', lr: 0.3, tau: 10}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn.data.loading:shard
          options: {dataset: digits, partition: iid, index: $ordinal, of: $count}
        test_data:
          factory: rolecall.learn.data.loading:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base.testers:Tester]
    group:
      class: rolecall.architectures.wagma:GroupAggregator
      options: {size: 4}
    aggregator: {class: rolecall.architectures.allreduce:ButterflyAllReduce}
relationships:
  node*/group: {members: node*/group}
  node*/aggregator: {members: node*/aggregator}
seed: 3
