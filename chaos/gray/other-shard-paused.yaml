# The leader of the topics' shard is stopped, while the clients use the members of another shard.
apiVersion: chaos.falconq.io/v1
kind: ProcessChaos
metadata:
  name: other-shard-paused
  annotations:
    chaos.falconq.io/clients: relayed
spec:
  action: pause
  mode: one
  duration: 10s
  selector:
    labelSelectors:
      falconq.io/role: leader
