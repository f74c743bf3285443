name: etree
parameters: {rounds: 2}
nodes:
  node[1-2]: {}
roles:
  node[1-2]:
    leaf:
      class: rolecall.architectures.base.trainers:Trainer
      options: {epochs: 1, batch_size: 32, lr: 0.1}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn.data.loading:shard
          options: {dataset: digits, partition: iid, index: $ordinal, of: $count}
      extensions: [rolecall.architectures.base.testers:DataReporter]
  node1:
    coordinator:
      class: rolecall.architectures.etree:ETreeCoordinator
      options:
        rounds: ${rounds}
        cluster: {steps: 2, quorum: 0.5, deadline_s: null}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        test_data:
          factory: rolecall.learn.data.loading:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base.testers:Tester]
    cluster1:
      class: rolecall.architectures.etree:Cluster
      options: {steps: 2, quorum: 0.5, deadline_s: null}
    cluster2:
      class: rolecall.architectures.etree:Cluster
      options: {steps: 1, layer: 2, quorum: 0.5}
  node2:
    cluster1:
      class: rolecall.architectures.etree:Cluster
      options: {steps: 2, quorum: 0.5, deadline_s: null}
relationships:
  node1/coordinator: {root: node1/cluster2}
  node1/cluster1:
    children: [node1/leaf]
  node2/cluster1:
    children: [node2/leaf]
  node1/cluster2:
    children: [node1/cluster1, node2/cluster1]
start: node1/coordinator.run
seed: 3
