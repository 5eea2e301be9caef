# A node loses the tables of its store, and the repair from the other members takes a minute.
apiVersion: chaos.falconq.io/v1
kind: DiskChaos
metadata:
  name: repair
spec:
  action: repair
  mode: one
  duration: 60s
  selector:
    labelSelectors:
      falconq.io/role: leader
