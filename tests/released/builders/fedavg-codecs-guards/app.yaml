name: fedavg
parameters:
  partition: iid
  rounds: 6
  quorum: 0.5
  deadline_s: null
  fraction: 0.75
  epochs: 1
  batch_size: 32
  lr: 0.1
  keep_optimizer: false
  min_clients: 2
  min_clients_wait_s: 0.0
  early_stopping: {patience: 3, metric: null, min_delta: 0.0, mode: null}
  upload: ef(topk(0.1))
  download: ef(topk(0.1))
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
        client_minimum:
          factory: rolecall.architectures.base:make_client_minimum
          options: {min_clients: '${min_clients}', of: 4, wait_s: '${min_clients_wait_s}'}
        early_stopping:
          class: rolecall.learn:EarlyStopping
          options: {patience: '${early_stopping.patience}', metric: '${early_stopping.metric}', min_delta: '${early_stopping.min_delta}',
            mode: '${early_stopping.mode}'}
        upload_codec:
          factory: rolecall.learn.codecs:make_codec
          options: {given: '${upload}'}
        download_codec:
          factory: rolecall.learn.codecs:make_codec
          options: {given: '${download}'}
      extensions: [rolecall.architectures.base:Tester, rolecall.architectures.base:MinimumGuard, 
          rolecall.architectures.base:EarlyStopper, rolecall.architectures.base:CompressingServer]
    selector:
      class: rolecall.architectures.base:RandomSelector
      options: {fraction: '${fraction}'}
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
        upload_codec:
          factory: rolecall.learn.codecs:make_codec
          options: {given: '${upload}'}
        download_codec:
          factory: rolecall.learn.codecs:make_codec
          options: {given: '${download}'}
      extensions: [rolecall.architectures.base:CompressingClient]
relationships:
  server: {trainers: client*/trainer}
start: server/coordinator.run
model: server/coordinator
seed: 3
