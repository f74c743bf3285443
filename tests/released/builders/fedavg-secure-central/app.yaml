name: fedavg
parameters: {partition: iid, rounds: 6, quorum: 0.5, deadline_s: null, fraction: 1.0, epochs: 1, batch_size: 
    32, lr: 0.1, keep_optimizer: false, secure: secagg(), privacy: 'central(noise_multiplier=0.5, clip=0.5, noise_seed=7)'}
nodes:
  server: {}
  client[1-4]: {}
roles:
  server:
    coordinator:
      class: rolecall.architectures.base:Coordinator
      options: {rounds: '${rounds}', quorum: '${quorum}', deadline_s: '${deadline_s}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
        secure:
          factory: rolecall.learn.privacy:make_secure
          options: {given: '${secure}'}
        privacy:
          factory: rolecall.learn.privacy:make_privacy
          options: {given: '${privacy}'}
      extensions: [rolecall.architectures.base:Tester, rolecall.architectures.base:PrivateRounds]
    selector:
      class: rolecall.architectures.base:RandomSelector
      options: {fraction: '${fraction}'}
      elements:
        secure:
          factory: rolecall.learn.privacy:make_secure
          options: {given: '${secure}'}
        privacy:
          factory: rolecall.learn.privacy:make_privacy
          options: {given: '${privacy}'}
      extensions: [rolecall.architectures.base:SecretSampling]
    aggregator: {class: rolecall.architectures.base:CollectiveAggregator}
  client[1-4]:
    trainer:
      class: rolecall.architectures.base:Trainer
      options: {epochs: '${epochs}', batch_size: '${batch_size}', lr: '${lr}', keep_optimizer: '${keep_optimizer}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.learn:shard
          options: {dataset: digits, partition: '${partition}', index: $ordinal, of: $count}
        secure:
          factory: rolecall.learn.privacy:make_secure
          options: {given: '${secure}'}
        privacy:
          factory: rolecall.learn.privacy:make_privacy
          options: {given: '${privacy}'}
      extensions: [rolecall.architectures.base:SecureTraining, rolecall.architectures.base:PrivateTraining]
relationships:
  server: {trainers: client*/trainer}
start: server/coordinator.run
model: server/coordinator
seed: 3
