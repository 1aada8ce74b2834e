# Zensical's configuration. `tools/site` appends the navigation, which it takes from docs/README.md.
site_name: tenfour
site_description: An erasure-coded S3 object store with RDMA
docs_dir: pages
site_dir: html
use_directory_urls: false
extra_css: [assets/site.css]
validation:
  invalid_links: true
  invalid_link_anchors: true
theme:
  logo: assets/icon.svg
  favicon: assets/icon.svg
  # The site loads nothing from third parties.
  font: false
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, search.highlight, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: lucide/sun, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: lucide/moon, name: Switch to light mode}
markdown_extensions:
  - def_list
  - sane_lists
  - tables
  - toc:
      permalink: true
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format ""}
