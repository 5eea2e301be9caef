# The source comes before its dead-letter queue, and its topic is named too.
topics:
  uploads:
    partitions: 2
queues:
  uploads:
    VisibilityTimeout: 2m
    MessageRetentionPeriod: 86400
    MaximumMessageSize: 256KiB
    RedrivePolicy:
      deadLetterTargetArn: uploads-dlq
      maxReceiveCount: 3
    tags: {team: media, cost-centre: 010}
  uploads-dlq:
    RedriveAllowPolicy: {redrivePermission: byQueue, sourceQueueArns: [uploads]}
  payments.fifo:
    ContentBasedDeduplication: yes
  -odd: {}
