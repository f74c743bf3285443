name: fedbuff
parameters:
  lr: 0.1
  rounds: 6
  quorum: 0.5
  deadline_s: null
  buffer_size: 2
  server_lr: 1.0
  distinct: false
  discount: polynomial
  discount_a: 0.5
  discount_b: 4
  max_staleness: null
  concurrency: null
  batch_size: {$import: rolecall.learn:DEFAULT_BATCH_SIZE}
  epochs: 1
  keep_optimizer: false
  upload: ef(topk(0.1))
  download: null
nodes:
  server: {}
  client[1-4]: {}
roles:
  server:
    coordinator:
      class: rolecall.architectures.fedbuff:FedBuffServer
      options: {rounds: '${rounds}', quorum: '${quorum}', deadline_s: '${deadline_s}', buffer_size: '${buffer_size}',
        server_lr: '${server_lr}', distinct: '${distinct}', discount: '${discount}', discount_a: '${discount_a}',
        discount_b: '${discount_b}', max_staleness: '${max_staleness}', concurrency: '${concurrency}'}
      elements:
        model: {class: rolecall.learn.models:LogisticRegression}
        test_data:
          factory: rolecall.learn:test_set
          options: {dataset: digits}
        upload_codec:
          factory: rolecall.learn.codecs:make_codec
          options: {given: '${upload}'}
        download_codec:
          factory: rolecall.architectures.base:make_model_codec
          options: {given: '${download}'}
      extensions: [rolecall.architectures.base:BackgroundClientTester, rolecall.architectures.base:Tester, 
          rolecall.architectures.base:OnDemandValidator]
  client[1-4]:
    trainer:
      class: rolecall.architectures.base:PushWorker
      options: {batch_size: '${batch_size}', lr: '${lr}', epochs: '${epochs}', keep_optimizer: '${keep_optimizer}',
        pushes: change}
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
relationships:
  server: {trainers: client*/trainer}
start: server/coordinator.run
model: server/coordinator
seed: 3
