# Runs every test on a version tag, and then publishes it. CONTRIBUTING.md lists the repository settings that this needs.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  REGISTRY: ${{ vars.REGISTRY }}
  REGISTRY_USER: ${{ vars.REGISTRY_USER || github.actor }}

jobs:
  test:
    uses: ./.github/workflows/test.yaml
    with:
      full-e2e: true

  versions:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        row: ["3.11", "3.12", "3.13", "3.14", "3.15", lowest, frameworks, newest, older-nccl]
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
            3.12
            3.13
            3.14
            3.15
      - uses: azure/setup-helm@v4
      - run: make test-all ROWS=${{ matrix.row }}

  files:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: azure/setup-helm@v4
      - run: make check-tag GIT_TAG="$GITHUB_REF_NAME"
      - if: vars.REGISTRY == ''
        run: echo "Set the repository variable REGISTRY" && exit 1
      - run: make release SOURCE="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
      - uses: actions/upload-artifact@v5
        with:
          name: dist
          path: dist
      - uses: actions/upload-artifact@v5
        with:
          name: python
          path: |
            dist/*.whl
            dist/*.tar.gz

  images:
    needs: [test, versions, files]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: docker login "${REGISTRY%%/*}" --username "$REGISTRY_USER" --password-stdin <<< "$PASSWORD"
        env:
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
      - run: make publish-images SOURCE="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"

  publish:
    needs: images
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v6
        with:
          name: dist
          path: dist
      - uses: azure/setup-helm@v4
      - run: docker login "${REGISTRY%%/*}" --username "$REGISTRY_USER" --password-stdin <<< "$PASSWORD"
        env:
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
      - run: helm registry login "${REGISTRY%%/*}" --username "$REGISTRY_USER" --password-stdin <<< "$PASSWORD"
        env:
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
      - run: make publish

  pypi:
    needs: publish
    if: vars.PUBLISH_TO_PYPI == 'true'
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v6
        with:
          name: python
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1

  site:
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    environment:
      name: github-pages
      url: ${{ steps.pages.outputs.base_url }}
    permissions:
      contents: read
      id-token: write
      pages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - id: pages
        uses: actions/configure-pages@v5
      - run: make site
        env:
          SITE_URL: ${{ steps.pages.outputs.base_url }}
      - uses: actions/upload-pages-artifact@v4
        with:
          path: out/site
      - uses: actions/deploy-pages@v4
