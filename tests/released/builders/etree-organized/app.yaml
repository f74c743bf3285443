name: etree
parameters: {partition: iid, quorum: 0.5, deadline_s: null, rounds: 6, organize_every: 2, epochs: 1, 
    batch_size: 32, lr: 0.1}
nodes:
  node[1-4]: {}
roles:
  node[1-4]:
    leaf:
      class: rolecall.architectures.base:Trainer
      options: {epochs: '${epochs}', batch_size: '${batch_size}', lr: '${lr}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn:shard
          options: {dataset: digits, partition: '${partition}', index: $ordinal, of: $count}
      extensions: [rolecall.architectures.base:DataReporter]
  node1:
    coordinator:
      class: rolecall.architectures.etree:ETreeCoordinator
      options:
        rounds: ${rounds}
        cluster: {steps: 2, quorum: '${quorum}', deadline_s: '${deadline_s}'}
        organize_every: ${organize_every}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
        head_deadline_s:
          factory: rolecall.architectures.base:derive_deadline
          options:
            deadline_s: ${deadline_s}
            steps: [2, 1]
        head_count: {value: 3}
      extensions: [rolecall.architectures.base:Tester, rolecall.architectures.etree:Reorganized, 
          rolecall.architectures.base:TreeKeeper]
    cluster1:
      class: rolecall.architectures.etree:Cluster
      options: {steps: 2, quorum: '${quorum}', deadline_s: '${deadline_s}'}
    cluster2:
      class: rolecall.architectures.etree:Cluster
      options: {steps: 1, layer: 2, quorum: '${quorum}'}
      elements:
        head_deadline_s:
          factory: rolecall.architectures.base:derive_deadline
          options:
            deadline_s: ${deadline_s}
            steps: [2]
    organizer: {class: rolecall.architectures.base:Organizer}
  node3:
    cluster1:
      class: rolecall.architectures.etree:Cluster
      options: {steps: 2, quorum: '${quorum}', deadline_s: '${deadline_s}'}
relationships:
  node1/coordinator: {root: node1/cluster2, heads: node*/cluster*, leaves: node*/leaf, clusters: 
      node*/cluster1}
  node1/cluster1: {children: node*/leaf}
  node3/cluster1: {children: node*/leaf}
  node1/cluster2:
    children: [node1/cluster1, node3/cluster1]
  node1/organizer: {trainers: node*/leaf}
start: node1/coordinator.run
model: node1/coordinator
seed: 3
