# An authority of the cluster's own, and one certificate that all pods share. The nodes are named one by one: a pod whose
# name is missing here is refused by the others.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: falconq-self-signed
  labels:
    app.kubernetes.io/name: falconq
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: falconq-ca
  labels:
    app.kubernetes.io/name: falconq
spec:
  isCA: true
  commonName: falconq-ca
  secretName: falconq-ca
  duration: 87600h
  privateKey:
    algorithm: ECDSA
    size: 256
  issuerRef:
    name: falconq-self-signed
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: falconq-ca
  labels:
    app.kubernetes.io/name: falconq
spec:
  ca:
    secretName: falconq-ca
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: falconq
  labels:
    app.kubernetes.io/name: falconq
spec:
  secretName: falconq-tls
  duration: 2160h
  renewBefore: 720h
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
  usages: [server auth, client auth]
  issuerRef:
    name: falconq-ca
  dnsNames:
    - falconq
    - falconq.falconq
    - falconq.falconq.svc
    - falconq.falconq.svc.cluster.local
    - "*.falconq-peers.falconq.svc"
    - localhost # for kubectl port-forward
    - falconq-0.falconq-peers
    - falconq-1.falconq-peers
    - falconq-2.falconq-peers
    - falconq-3.falconq-peers
    - falconq-4.falconq-peers
