# Federated averaging with a custom model and dataset: three clients with two people each.
name: own-model-and-data
parameters: {rounds: 10}
nodes: {server: {}, "client[1-3]": {}}
roles:
  server:
    coordinator:
      class: rolecall.architectures.fedavg:Coordinator
      extensions: [rolecall.architectures.fedavg:Tester]
      options: {rounds: "${rounds}"}
      elements:
        model: {class: own_model:Softmax, options: {inputs: 4, classes: 3}}
        test_data: {factory: own_data:habits, options: {part: test}}
    selector: {class: rolecall.architectures.fedavg:RandomSelector}
    aggregator: {class: rolecall.architectures.fedavg:Aggregator}
  client*:
    trainer:
      class: rolecall.architectures.fedavg:Trainer
      options: {batch_size: 16, lr: 0.5}
      elements:
        model: {class: own_model:Softmax, options: {inputs: 4, classes: 3}}
        data: {factory: own_data:share, options: {index: $ordinal, of: $count}}
relationships: {server: {trainers: client*/trainer}}
start: server/coordinator.run
