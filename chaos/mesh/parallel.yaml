# The leader is killed while the network is slow, and the cluster is ready afterwards.
apiVersion: chaos-mesh.org/v1alpha1
kind: Workflow
metadata:
  name: parallel
  namespace: falconq
spec:
  entry: all
  templates:
    - name: all
      templateType: Serial
      deadline: 120s
      children: [both, ready]
    - name: both
      templateType: Parallel
      deadline: 30s
      children: [kill, slow]
    - name: kill
      templateType: PodChaos
      deadline: 10s
      podChaos:
        action: container-kill
        mode: one
        containerNames: [falconq]
        selector:
          namespaces: [falconq]
          labelSelectors:
            app.kubernetes.io/name: falconq
            falconq.io/role: leader
    - name: slow
      templateType: NetworkChaos
      deadline: 20s
      networkChaos:
        action: delay
        mode: all
        direction: to
        delay:
          latency: 50ms
          jitter: 50ms
        selector:
          namespaces: [falconq]
          labelSelectors:
            app.kubernetes.io/name: falconq
        target:
          mode: all
          selector:
            namespaces: [falconq]
            labelSelectors:
              app.kubernetes.io/name: falconq
    - name: ready
      templateType: StatusCheck
      deadline: 60s
      abortWithStatusCheck: true
      statusCheck:
        mode: Synchronous
        type: HTTP
        intervalSeconds: 1
        timeoutSeconds: 2
        failureThreshold: 30
        successThreshold: 3
        http:
          url: http://falconq.falconq:8080/readyz
          method: GET
          criteria:
            statusCode: "200"
