# Runs faults one after the other. Each begins when every member is ready again.
# It selects by role, so it hits nothing until you have run: kubectl apply -f chaos/mesh/judge/labeller.yaml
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
      deadline: 720s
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
      templateType: Parallel
      children: [member-0, member-1, member-2]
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
      templateType: Parallel
      children: [member-0, member-1, member-2]
    # The Service would answer while a member is still down.
    - name: member-0
      templateType: StatusCheck
      deadline: 330s
      abortWithStatusCheck: true
      statusCheck:
        mode: Synchronous
        type: HTTP
        intervalSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 75
        successThreshold: 3
        http:
          url: http://falconq-0.falconq-peers.falconq.svc:8080/readyz
          method: GET
          criteria:
            statusCode: "200"
    - name: member-1
      templateType: StatusCheck
      deadline: 330s
      abortWithStatusCheck: true
      statusCheck:
        mode: Synchronous
        type: HTTP
        intervalSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 75
        successThreshold: 3
        http:
          url: http://falconq-1.falconq-peers.falconq.svc:8080/readyz
          method: GET
          criteria:
            statusCode: "200"
    - name: member-2
      templateType: StatusCheck
      deadline: 330s
      abortWithStatusCheck: true
      statusCheck:
        mode: Synchronous
        type: HTTP
        intervalSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 75
        successThreshold: 3
        http:
          url: http://falconq-2.falconq-peers.falconq.svc:8080/readyz
          method: GET
          criteria:
            statusCode: "200"
