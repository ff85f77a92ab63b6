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
      newest: ${{ steps.find.outputs.newest }}
    env:
      REGISTRY_USER: ${{ vars.REGISTRY_USER || github.actor }}
      REGISTRY_TOKEN: ${{ secrets.REGISTRY_TOKEN || secrets.GITHUB_TOKEN }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          filter: blob:none
      - run: echo "$REGISTRY_TOKEN" | docker login --username "$REGISTRY_USER" --password-stdin "${IMAGE%%/*}"
      - id: find
        run: |
          tested=
          [ "$GITHUB_EVENT_NAME" != push ] || tested=$GITHUB_REF_NAME
          newest=$(.ci/publish newest "$IMAGE" "$tested")
          tag=${tested:-$newest}
          [ -n "$tag" ] || { echo "no release has been published as $IMAGE; push a tag, or run ci.yml for it again" >&2; exit 1; }
          printf 'tag=%s\nnewest=%s\n' "$tag" "$newest" >>"$GITHUB_OUTPUT"

  build:
    needs: release
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    outputs:
      amd64: ${{ steps.build.outputs.amd64 }}
      arm64: ${{ steps.build.outputs.arm64 }}
    env:
      REGISTRY_USER: ${{ vars.REGISTRY_USER || github.actor }}
      REGISTRY_TOKEN: ${{ secrets.REGISTRY_TOKEN || secrets.GITHUB_TOKEN }}
    steps:
      - uses: actions/checkout@v4
        with:
          ref: refs/tags/${{ needs.release.outputs.tag }}
      - run: echo "$REGISTRY_TOKEN" | docker login --username "$REGISTRY_USER" --password-stdin "${IMAGE%%/*}"
      - id: build
        run: .ci/publish build "$IMAGE"

  join:
    needs: [release, build]
    # A build that has failed for one image has still pushed the others.
    if: ${{ !cancelled() && needs.release.result == 'success' }}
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
        env:
          BUILT: ${{ needs.build.outputs.amd64 }} ${{ needs.build.outputs.arm64 }}
          NEWEST: ${{ needs.release.outputs.tag == needs.release.outputs.newest }}
