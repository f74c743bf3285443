name: dpsgd
parameters: {rounds: 2}
nodes:
  node[1-2]: {}
roles:
  node[1-2]:
    worker:
      class: rolecall.architectures.dpsgd:DPSGDNode
      options: {rounds: '${rounds}', lr: 0.3, deadline_s: null}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn.data.loading:shard
          options: {dataset: digits, partition: iid, index: $ordinal, of: $count}
        test_data:
          factory: rolecall.learn.data.loading:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base.testers:Tester]
relationships:
  node*/worker:
    neighbours: {topology: complete, of: node*/worker}
seed: 3
