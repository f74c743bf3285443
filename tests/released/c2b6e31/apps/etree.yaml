name: etree
parameters: {rounds: 2}
nodes:
  node[1-2]: {}
roles:
  node1:
    leaf:
      class: rolecall.architectures.roles.learners:Trainer
      options: {epochs: 1, batch_size: 32, lr: 0.1}
      elements:
        model: {class: 'rolecall.learn.models:LogisticRegression'}
        data:
          factory: rolecall.learn.data:shard
          options: {dataset: digits, partition: iid, of: 2, index: 0}
      extensions: ['rolecall.architectures.roles.testing:Loader']
    cluster1:
      class: rolecall.architectures.etree:Cluster
      options: {steps: 2, layer: 1, quorum: 1.0}
    cluster2:
      class: rolecall.architectures.etree:Cluster
      options: {steps: 1, layer: 2, quorum: 1.0}
    coordinator:
      class: rolecall.architectures.etree:ETreeCoordinator
      options: {rounds: 2, organize_every: 5, steps: 2}
      elements:
        model: {class: 'rolecall.learn.models:LogisticRegression'}
        test_data:
          factory: rolecall.learn.data:test_set
          options: {dataset: digits}
      extensions: ['rolecall.architectures.roles.testing:Tester']
  node2:
    leaf:
      class: rolecall.architectures.roles.learners:Trainer
      options: {epochs: 1, batch_size: 32, lr: 0.1}
      elements:
        model: {class: 'rolecall.learn.models:LogisticRegression'}
        data:
          factory: rolecall.learn.data:shard
          options: {dataset: digits, partition: iid, of: 2, index: 1}
      extensions: ['rolecall.architectures.roles.testing:Loader']
    cluster1:
      class: rolecall.architectures.etree:Cluster
      options: {steps: 2, layer: 1, quorum: 1.0}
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
