# Tests every change, and publishes the images for each version tag. docs/development/publishing.md lists the settings that this needs.
name: ci

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        # Each night and before a release, no test is left out, and the long runs are added.
        command: >-
          ${{ fromJSON((github.event_name == 'schedule' || github.ref_type == 'tag')
          && '["BUDGET= HOWDAH_SWITCHOVERS=50 HOWDAH_PROPERTY_CASES=100000 .ci/run", "make sim", "make archive", "make chaos", "make kubelet", "make release-image"]'
          || '[".ci/run"]') }}
    steps:
      - uses: actions/checkout@v4
        with:
          # Some tests build the last release.
          fetch-depth: 0
      - run: .ci/publish check "$GITHUB_REF_NAME"
        if: github.ref_type == 'tag'
      - run: rustup update stable
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/in-debian env ${{ matrix.command }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: test-logs-${{ strategy.job-index }}
          path: |
            target/test-logs
            target/nextest

  publish:
    needs: test
    if: github.ref_type == 'tag'
    uses: ./.github/workflows/publish.yml
    secrets: inherit
    permissions:
      contents: read
      packages: write
