apiVersion: builtin
kind: ReplacementTransformer
metadata:
  name: certificate-namespace
replacements:
  - source: {kind: Service, name: falconq, fieldPath: metadata.namespace}
    targets:
      - select: {kind: Certificate, name: falconq}
        # These are the Service's names; \x2e is a dot, which would end this part of the path.
        fieldPaths: ['spec.dnsNames.[=^falconq\x2e]']
        options: {delimiter: ".", index: 1}
      - select: {kind: Certificate, name: falconq}
        # These are the wildcards for the names that pods advertise.
        fieldPaths: ['spec.dnsNames.[=\*]']
        options: {delimiter: ".", index: 2}
