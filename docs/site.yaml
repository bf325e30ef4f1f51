# The settings of Zensical. generate_site.py adds the navigation, from the table in docs/README.md.
site_name: dynamo_ray
docs_dir: pages
site_dir: site
use_directory_urls: false
theme:
  font: false # or the fonts would come from another host
  features: [content.code.copy, navigation.footer, search.highlight, toc.follow]
# Only what GitHub's Markdown has too, so that a page reads the same in both places.
markdown_extensions:
  - tables
  - sane_lists
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
