# The checks of .ci/run as parallel jobs. Every step only installs a tool or calls a make target.
name: Test

on:
  push:
    branches: ["**"]
  pull_request:
  workflow_call:
    inputs:
      full-e2e:
        description: Run all end-to-end tests instead of one shard.
        type: boolean
        default: false

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

jobs:
  make:
    name: make ${{ matrix.targets }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.targets == 'test-integration' && 360 || 90 }}
    strategy:
      fail-fast: false
      matrix:
        targets: [lint site, test, test-integration, test-slow, test-gpu PARITY=all, test-wheel]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: azure/setup-helm@v4
      - run: make ${{ matrix.targets }}

  other-torch:
    name: ${{ matrix.row }} ${{ matrix.suite }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.suite == 'integration' && 180 || 90 }}
    strategy:
      fail-fast: false
      matrix:
        row: [newest]
        suite: [fast, slow, integration, gpu]
        include:
          - {row: older-nccl, suite: gpu}
          - {row: lowest, suite: fast}
          - {row: lowest, suite: slow}
    env:
      OMP_WAIT_POLICY: PASSIVE
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: |
            3.11
            3.15
      - uses: azure/setup-helm@v4
      - run: make test-all ROWS=${{ matrix.row }} ARGS=--suite=${{ matrix.suite }}

  workflows:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - run: go install github.com/rhysd/actionlint/cmd/actionlint@v1.7.12
      - run: make lint-workflows

  e2e:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.full-e2e && 360 || 150 }}
    strategy:
      fail-fast: false
      matrix: # all tests together would not fit into the longest job
        tests: ${{ fromJSON(inputs.full-e2e && '["test_ddp_restarts.py", "--ignore=test_ddp_restarts.py"]' || '["one shard"]') }}
    env:
      BUILDER: buildah # the test cluster reads images from its storage
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests build an earlier commit
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - run: sudo apt-get update && sudo apt-get install -y debian-archive-keyring # for the base images
      - if: ${{ !inputs.full-e2e }}
        run: sudo --preserve-env env "PATH=$PATH" make e2e chart-test SHARD="$GITHUB_SHA"
      - if: inputs.full-e2e
        run: sudo --preserve-env env "PATH=$PATH" make e2e-full ARGS=${{ matrix.tests }}
      - if: inputs.full-e2e
        run: sudo --preserve-env env "PATH=$PATH" make chart-test
      - if: failure()
        run: sudo chmod -R a+rX out/e2e
      - if: failure()
        uses: actions/upload-artifact@v5
        with:
          name: e2e-diagnostics-${{ strategy.job-index }}
          path: out/e2e
