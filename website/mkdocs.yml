# Zensical's configuration. build.py copies it next to the pages, so paths are relative to docs/. A file from
# elsewhere in the repository is at repository/PATH.
site_name: BackupSync
site_description: Synchronous SGD with backup workers, for PyTorch and Kubernetes
site_url: !ENV [SITE_URL, null]

nav:
  - Is it for me?: README.md
  - Guide:
      - guide/first-job.md
      - guide/first-job-on-a-cluster.md
      - guide/write-a-program.md
      - guide/ddp.md
      - guide/run-a-job.md
      - guide/troubleshooting.md
      - guide/make-it-faster.md
      - guide/install.md
      - guide/operations.md
      - guide/how-it-works.md
      - guide/performance.md
  - Advanced:
      - Programs:
          - advanced/gpus.md
          - advanced/bring-your-own-image.md
          - advanced/trainer-and-lightning.md
          - advanced/save-on-sigterm.md
          - advanced/coming-from-ddp.md
          - advanced/fine-tune.md
          - advanced/optimizers.md
          - repository/examples/README.md
          - repository/examples/reinforcement-learning.md
      - Data:
          - advanced/streams.md
          - advanced/samplers.md
          - advanced/data-problems.md
          - advanced/shared-data.md
      - Jobs:
          - advanced/checkpoints.md
          - advanced/start-and-resume.md
          - advanced/track-experiments.md
          - repository/examples/from-a-run-to-a-result.md
          - advanced/spot-machines.md
      - Speed:
          - advanced/balance-batches.md
          - advanced/shards.md
          - advanced/overlap-forward.md
          - advanced/slow-networks.md
          - advanced/choose-n-and-b.md
          - advanced/test-with-stragglers.md
      - Platform:
          - advanced/install-options.md
          - advanced/upgrade.md
          - advanced/watch-in-grafana.md
          - advanced/observe-other-jobs.md
          - advanced/node-maintenance.md
          - advanced/queues.md
          - advanced/kubernetes.md
          - advanced/security-model.md
  - Reference:
      - Job manifest: reference/manifest.md
      - Command line: reference/cli.md
      - Program API: reference/program.md
      - Random numbers: reference/random-numbers.md
      - Python client: reference/python-client.md
      - Job status and validation: reference/api.md
      - Helm chart values: reference/helm.md
      - reference/metrics.md
      - reference/prometheus.md
      - reference/patches.md
      - Rules:
          - reference/defaults.md
          - reference/features.md
          - reference/gradient-aggregation.md
          - reference/ddp.md
          - reference/break-even-rule.md
          - reference/threshold-rule.md
          - reference/failures.md
      - Conditions and reasons: reference/reasons.md
      - reference/diagnosis.md
      - Alert runbooks: runbooks/
      - File formats:
          - Report format: reference/report.md
          - Trace format: reference/trace.md
          - Injection profile: reference/profile.md
          - reference/limits.md
      - glossary.md
  - Project:
      - architecture.md
      - repository/CHANGELOG.md
      - repository/CONTRIBUTING.md
      - repository/SECURITY.md
      - Benchmarks: repository/bench/README.md
      - repository/bench/results.md
      - repository/bench/paper/results.md
      - repository/backupsync/protocol/wire/README.md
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
