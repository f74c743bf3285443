name: hfl
parameters:
  quorum: 0.5
  deadline_s: null
  rounds: 6
  lr: 0.1
  batch_size: {$import: rolecall.learn:DEFAULT_BATCH_SIZE}
  steps: 4
  min_clients: 2
  min_clients_wait_s: 0.0
  early_stopping: {patience: 3, metric: null, min_delta: 0.0, mode: null}
  upload: ef(topk(0.1))
  download: null
nodes:
  macro: {}
  cell[1-2]: {}
  device[1-4]: {}
roles:
  macro:
    coordinator:
      class: rolecall.architectures.base:Coordinator
      options: {rounds: '${rounds}', quorum: '${quorum}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
        test_limits:
          factory: rolecall.architectures.base:limit_tests
          options: {quorum: '${quorum}', deadline_s: '${deadline_s}'}
        head_deadline_s:
          factory: rolecall.architectures.base:derive_deadline
          options:
            deadline_s: ${deadline_s}
            steps: ['${steps}']
        head_count: {value: 2}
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
          factory: rolecall.architectures.base:make_model_codec
          options: {given: '${download}'}
      extensions: [rolecall.architectures.base:Tester, rolecall.architectures.base:LeafValidator, 
          rolecall.architectures.hfl:CellKeeper, rolecall.architectures.base:LeafMinimumGuard, 
          rolecall.architectures.base:EarlyStopper, rolecall.architectures.base:CompressingServer]
    selector: {class: rolecall.architectures.base:RandomSelector}
    aggregator:
      class: rolecall.architectures.base:CollectiveAggregator
      elements:
        rule:
          class: rolecall.learn:WeightedMean
          options: {weighting: equal}
  cell*:
    cell:
      class: rolecall.architectures.hfl:Cell
      options: {lr: '${lr}', quorum: '${quorum}', deadline_s: '${deadline_s}', steps: '${steps}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        upload_codec:
          factory: rolecall.learn.codecs:make_codec
          options: {given: '${upload}'}
        download_codec:
          factory: rolecall.architectures.base:make_model_codec
          options: {given: '${download}'}
      extensions: [rolecall.architectures.hfl:CompressingCell]
  device[1-4]:
    trainer:
      class: rolecall.architectures.base:GradientTrainer
      options: {batch_size: '${batch_size}', lr: '${lr}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        data:
          factory: rolecall.architectures.base:own_data
          options:
            read: {$import: tests.released.builder_checkpoints:read_site}
            index: $ordinal
        upload_codec:
          factory: rolecall.learn.codecs:make_codec
          options: {given: '${upload}'}
        download_codec:
          factory: rolecall.architectures.base:make_model_codec
          options: {given: '${download}'}
      extensions: [rolecall.architectures.base:LocalTester, rolecall.architectures.base:CompressingClient]
relationships:
  macro: {trainers: cell*/cell, heads: cell*/cell, leaves: device*/trainer}
  cell1: {devices: 'device[1-2]/trainer'}
  cell2: {devices: 'device[3-4]/trainer'}
start: macro/coordinator.run
model: macro/coordinator
seed: 3
