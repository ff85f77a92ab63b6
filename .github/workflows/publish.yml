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
    permissions:
      actions: read
    steps:
      # A tag alone is no release, because its tests may have failed.
      - id: find
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          runs=$(gh api --paginate "repos/$GITHUB_REPOSITORY/actions/workflows/ci.yml/runs?per_page=100" --jq '.workflow_runs[]
            | select(.event == "push" and (.head_branch | test("^v[0-9.]+$"))) | "\(.head_branch) \(.jobs_url)"')
          newest=
          while [ -z "$newest" ] && read -r candidate jobs && [ -n "$jobs" ]; do
            result=$(gh api "$jobs" --jq '.jobs[] | select(.name == "test") | .conclusion')
            [ "$result" != success ] || newest=$candidate
          done < <(sort -rV <<<"$runs")
          if [ "$GITHUB_EVENT_NAME" = push ]; then tag=$GITHUB_REF_NAME; else tag=$newest; fi
          [ -n "$tag" ] || { echo "no release tag has passed the tests of ci.yml; push one" >&2; exit 1; }
          printf 'tag=%s\nnewest=%s\n' "$tag" "$newest" >>"$GITHUB_OUTPUT"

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
        env:
          NEWEST: ${{ needs.release.outputs.tag == needs.release.outputs.newest }}
