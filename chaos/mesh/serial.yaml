# Runs faults one after the other. Each begins when the cluster is ready again.
apiVersion: chaos-mesh.org/v1alpha1
kind: Workflow
metadata:
  name: serial
  namespace: falconq
spec:
  entry: all
  templates:
    - name: all
      templateType: Serial
      deadline: 180s
      children: [kill, after-kill, cut, after-cut]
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
    - name: after-kill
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
    - name: cut
      templateType: NetworkChaos
      deadline: 20s
      networkChaos:
        action: partition
        mode: all
        direction: both
        selector:
          namespaces: [falconq]
          labelSelectors:
            app.kubernetes.io/name: falconq
            falconq.io/role: leader
        target:
          mode: all
          selector:
            namespaces: [falconq]
            labelSelectors:
              app.kubernetes.io/name: falconq
              falconq.io/role: follower
    - name: after-cut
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
