# Publishes the images of a release. ci.yml calls it for a new tag. Each week it builds the latest release again, so that the images get PostgreSQL's
# minor releases and Debian's fixes.
name: publish

on:
  workflow_call:
  workflow_dispatch:
  schedule:
    - cron: "43 4 * * 1"

permissions:
  contents: read
  packages: write

concurrency: publish

env:
  IMAGE: ${{ vars.IMAGE }}

jobs:
  release:
    if: vars.IMAGE != ''
    runs-on: ubuntu-24.04
    outputs:
      tag: ${{ steps.find.outputs.tag }}
    permissions:
      actions: read
    steps:
      # A tag alone is no release, because its tests may have failed.
      - id: find
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          tag=$GITHUB_REF_NAME
          if [ "$GITHUB_EVENT_NAME" != push ]; then
            tags=$(gh api --paginate "repos/$GITHUB_REPOSITORY/actions/workflows/ci.yml/runs?per_page=100" --jq '.workflow_runs[]
              | select(.event == "push" and .conclusion == "success") | .head_branch | select(startswith("v"))')
            tag=$(echo "$tags" | sort -V | tail -n 1)
          fi
          [ -n "$tag" ] || { echo "no release tag has passed ci.yml; push one" >&2; exit 1; }
          echo "tag=$tag" >>"$GITHUB_OUTPUT"

  build:
    needs: release
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    env:
      REGISTRY_USER: ${{ vars.REGISTRY_USER || github.actor }}
      REGISTRY_TOKEN: ${{ secrets.REGISTRY_TOKEN || secrets.GITHUB_TOKEN }}
    steps:
      - uses: actions/checkout@v4
        with:
          ref: refs/tags/${{ needs.release.outputs.tag }}
      - run: echo "$REGISTRY_TOKEN" | docker login --username "$REGISTRY_USER" --password-stdin "${IMAGE%%/*}"
      - run: .ci/publish build "$IMAGE"

  join:
    needs: [release, build]
    runs-on: ubuntu-24.04
    env:
      REGISTRY_USER: ${{ vars.REGISTRY_USER || github.actor }}
      REGISTRY_TOKEN: ${{ secrets.REGISTRY_TOKEN || secrets.GITHUB_TOKEN }}
    steps:
      - uses: actions/checkout@v4
        with:
          ref: refs/tags/${{ needs.release.outputs.tag }}
      - run: echo "$REGISTRY_TOKEN" | docker login --username "$REGISTRY_USER" --password-stdin "${IMAGE%%/*}"
      - run: .ci/publish join "$IMAGE"
