# Values of KEDA's Helm chart, with which its operator trusts the nodes' CA. docs/operate/production.md explains them.
# A trigger's own parameter `ca` would not do, because KEDA uses it only together with a client certificate.
volumes:
  keda:
    extraVolumes:
      - {name: falconq-ca, configMap: {name: falconq-ca}}
    extraVolumeMounts:
      - {name: falconq-ca, mountPath: /custom/ca, readOnly: true}
