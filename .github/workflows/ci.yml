# Tests every change, and publishes the images for each version tag. docs/development/ci.md lists the settings that this needs.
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
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
      - run: .ci/publish check "$GITHUB_REF_NAME"
        if: github.ref_type == 'tag'
      - run: rustup update stable
      - run: .ci/in-debian .ci/run
        env:
          # Every test runs each night and before a release.
          ALL: ${{ (github.event_name == 'schedule' || github.ref_type == 'tag') && '1' || '' }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: test-logs
          path: target/test-logs

  publish:
    needs: test
    if: github.ref_type == 'tag'
    uses: ./.github/workflows/publish.yml
    secrets: inherit
    permissions:
      contents: read
      packages: write
