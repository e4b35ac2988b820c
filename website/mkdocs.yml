# Zensical's configuration. build.py copies it next to the pages, so paths are relative to docs/. A file from
# elsewhere in the repository is at repository/PATH.
site_name: BackupSync
site_description: Synchronous SGD with backup workers, for PyTorch and Kubernetes
site_url: !ENV [SITE_URL, null]

nav:
  - Overview: README.md
  - Get started:
      - guide/first-job.md
      - guide/first-job-on-a-cluster.md
      - repository/examples/from-a-run-to-a-result.md
  - Bring your training code:
      - advanced/slow-or-stuck.md
      - guide/ddp.md
      - advanced/balance-batches.md
      - advanced/own-optimizer.md
      - advanced/transformers.md
      - advanced/lightning.md
      - guide/write-a-program.md
      - advanced/coming-from-ddp.md
      - advanced/reinforcement-learning.md
  - Run jobs:
      - guide/run-a-job.md
      - advanced/monitor-a-job.md
      - advanced/ddp-on-a-cluster.md
      - advanced/save-on-sigterm.md
      - advanced/chief-on-a-cluster.md
      - advanced/gpus.md
      - advanced/bring-your-own-image.md
  - Tune performance:
      - advanced/choose-n-and-b.md
      - advanced/across-machines.md
      - advanced/test-with-stragglers.md
      - guide/performance.md
      - repository/bench/paper/results.md
  - Operate a cluster:
      - guide/install.md
      - advanced/connect-prometheus.md
      - advanced/watch-in-grafana.md
      - guide/operations.md
      - advanced/suspected-nodes.md
      - advanced/object-stores.md
      - advanced/queues.md
      - advanced/gitops.md
      - advanced/service-mesh.md
  - Solve problems:
      - guide/troubleshooting.md
      - Conditions and reasons: reference/reasons.md
      - Alert runbooks: runbooks/
  - Understand the design:
      - architecture.md
      - advanced/gradient-aggregation.md
      - advanced/straggler-detection.md
      - advanced/guarantees.md
      - advanced/kubernetes.md
      - advanced/security-model.md
      - glossary.md
  - Reference:
      - Program API: reference/program.md
      - Python client: reference/python-client.md
      - Command line: reference/cli.md
      - Job manifest: reference/manifest.md
      - reference/features.md
      - Job status and validation: reference/api.md
      - Helm chart values: reference/helm.md
      - reference/metrics.md
      - reference/threshold-rule.md
      - Injection profile: reference/profile.md
      - Report format: reference/report.md
      - Trace format: reference/trace.md
  - Project:
      - repository/CHANGELOG.md
      - repository/CONTRIBUTING.md
      - repository/SECURITY.md
      - Benchmarks: repository/bench/README.md
      - repository/backupsync/wire/README.md
      - Architecture decisions: adr/

theme:
  font: false  # the system's fonts, so that a page loads nothing from another host
  icon:
    logo: lucide/git-merge
  features:
    - content.code.copy
    - navigation.footer
    - navigation.path
    - navigation.top
    - search.highlight
    - toc.follow
  palette:
    - media: (prefers-color-scheme)
      toggle: {icon: lucide/sun-moon, name: Switch to light mode}
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: lucide/sun, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: lucide/moon, name: Follow the system's setting}
  custom_dir: theme

plugins:
  - search
  - offline  # links and search also work in a folder that is opened without a web server

extra:
  polyfills: [assets/iframe-worker.js]
extra_css: [assets/site.css]

markdown_extensions:
  - sane_lists
  - pymdownx.betterem
  - pymdownx.highlight:
      pygments_lang_class: true
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # GitHub's anchors
