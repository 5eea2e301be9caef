# Run on what the chart renders. Each exception has its reason.
framework: [kubernetes]
skip-download: true
compact: true
quiet: true
skip-check:
  # A limit on CPU halts a node for parts of each 100 ms, and a leader that misses heartbeats is deposed. It has a request.
  - CKV_K8S_11
  # Which registry holds the image, and under which digest, is the operator's to say.
  - CKV_K8S_43
  # The image is named by version, and a version never changes: pulling it again would only make a pod's start depend on
  # the registry.
  - CKV_K8S_15
