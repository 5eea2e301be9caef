# The site of docs/. `make site` builds it. Its pages fetch nothing from the network when they are read.
site_name: FalconQ Cluster
docs_dir: docs
site_dir: build/site
# The pages for contributors have an index of their own.
not_in_nav: |
  /internals/*.md
hooks: [tools/site/pages.py]
theme:
  name: material
  custom_dir: tools/site/theme
  font: false # The system's own.
  icon: {logo: material/tray-full}
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: indigo, toggle: {icon: material/weather-night, name: Dark}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: indigo, toggle: {icon: material/weather-sunny, name: Light}}
  features: [navigation.tabs, navigation.tabs.sticky, navigation.sections, navigation.top, navigation.footer, content.code.copy, search.highlight]
plugins:
  search: {}
  offline: {} # Search works also when the files are opened without a server.
extra_css: [stylesheets/site.css]
extra:
  generator: false
  polyfills: [javascripts/iframe-worker.js]
markdown_extensions:
  - tables
  - toc: {permalink: true, toc_depth: 3, slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}}
  - pymdownx.superfences
  - pymdownx.highlight: {default_lang: sh}
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
