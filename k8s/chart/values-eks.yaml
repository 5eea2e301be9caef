# Values for a new installation on Amazon EKS. docs/operate/helm.md explains them.
global:
  # With true, Auto Mode makes the volumes and the load balancer, instead of the EBS CSI driver and the AWS Load
  # Balancer Controller.
  eksAutoMode: false

volume: {size: 50Gi, storageClass: falconq}
backup: {storageClass: falconq}
# A volume never leaves its zone, so a member waits for its own zone instead of sharing one.
placement: {requireZones: true}

networkPolicy:
  # The subnets of the load balancer, from which its connections come, such as [{ipBlock: {cidr: 192.168.0.0/24}}].
  extraClients: []

extraObjects:
  - apiVersion: storage.k8s.io/v1
    kind: StorageClass
    metadata:
      name: "{{ .Values.volume.storageClass }}"
    provisioner: '{{ ternary "ebs.csi.eks.amazonaws.com" "ebs.csi.aws.com" .Values.global.eksAutoMode }}'
    parameters: {type: gp3, encrypted: "true"}
    allowVolumeExpansion: true
    reclaimPolicy: Retain
    volumeBindingMode: WaitForFirstConsumer

  # It serves the clients in the VPC that are no pods.
  - apiVersion: v1
    kind: Service
    metadata:
      name: '{{ include "falconq.name" . }}-lb'
      namespace: "{{ .Release.Namespace }}"
      annotations:
        service.beta.kubernetes.io/aws-load-balancer-scheme: internal
        service.beta.kubernetes.io/aws-load-balancer-nlb-target-type: ip
        service.beta.kubernetes.io/aws-load-balancer-healthcheck-protocol: '{{ include "falconq.scheme" . }}'
        service.beta.kubernetes.io/aws-load-balancer-healthcheck-port: "8080"
        service.beta.kubernetes.io/aws-load-balancer-healthcheck-path: /readyz
        service.beta.kubernetes.io/aws-load-balancer-healthcheck-interval: "10"
        service.beta.kubernetes.io/aws-load-balancer-healthcheck-healthy-threshold: "2"
        service.beta.kubernetes.io/aws-load-balancer-healthcheck-unhealthy-threshold: "2"
        service.beta.kubernetes.io/aws-load-balancer-attributes: load_balancing.cross_zone.enabled=true
    spec:
      type: '{{ include "falconq.admittedLoadBalancer" . }}'
      loadBalancerClass: '{{ ternary "eks.amazonaws.com/nlb" "service.k8s.aws/nlb" .Values.global.eksAutoMode }}'
      selector:
        falconq.io/cluster: '{{ include "falconq.name" . }}'
      ports:
        - {name: http, port: 8080, targetPort: http}

patches:
  # A stopping pod serves for two failed health checks of the load balancer, and for that one's own delay.
  - target: {kind: StatefulSet}
    patch:
      spec:
        template:
          spec:
            containers:
              - name: falconq
                lifecycle: {preStop: {exec: {command: [falconq, may-stop, --serve-on-s, "25", --wait-s, "60"]}}}
