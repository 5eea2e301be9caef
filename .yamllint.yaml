extends: default
ignore: [k8s/chart/templates/]
rules:
  document-start: disable
  # One long value, the list of members, and alert texts.
  line-length: {max: 260}
  comments: {min-spaces-from-content: 1}
  indentation: {indent-sequences: consistent}
