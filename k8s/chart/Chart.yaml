apiVersion: v2
name: falconq
description: FalconQ Cluster, a durable, replicated message queue
type: application
version: 0.11.0-dev0
appVersion: 0.11.0.dev0
kubeVersion: ">=1.27.0-0"
keywords: [queue, messaging, raft, sqs]
annotations:
  licenses: Apache-2.0
