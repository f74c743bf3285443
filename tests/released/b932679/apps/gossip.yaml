name: gossip
parameters: {fanout: 1, deadline_s: 5.0, period_s: 0.0, sharing: null, epochs: null, keep_optimizer: true, 
    partition: iid, rounds: 2, lr: 0.3, local_steps: 1, batch_size: 32, test_every: 10}
nodes:
  node[1-2]: {}
roles:
  node[1-2]:
    worker:
      class: rolecall.architectures.gossip:GossipNode
      options: {rounds: '${rounds}', lr: '${lr}', local_steps: '${local_steps}', batch_size: '${batch_size}', 
          test_every: '${test_every}', period_s: '${period_s}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn:shard
          options: {dataset: digits, partition: '${partition}', index: $ordinal, of: $count}
        sharing_method:
          factory: rolecall.architectures.base:make_optional_sharing
          options: {given: '${sharing}'}
        local_training:
          class: rolecall.architectures.base:LocalTraining
          options: {epochs: '${epochs}', keep_optimizer: '${keep_optimizer}'}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
      extensions: [rolecall.architectures.base:Tester]
    aggregator:
      class: rolecall.architectures.gossip:PushAggregator
      options: {fanout: '${fanout}', deadline_s: '${deadline_s}'}
relationships:
  node*/aggregator: {neighbours: node*/aggregator}
  node*/worker: {peer_replicas: node*/worker}
seed: 3
