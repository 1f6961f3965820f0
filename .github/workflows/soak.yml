name: Soak

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:
    inputs:
      minutes:
        description: The budget of each area
        type: number
        default: 20

permissions:
  contents: read

jobs:
  soak:
    strategy:
      fail-fast: false
      matrix:
        area: [engine, crash, server, simulation, histories, cluster, links, deploy, import, backup, apps, kafka,
               chaos, combination, sanitizers, fuzz, upgrade, docs, bench, performance, newest, lowest]
        python: ["3.14"]
        include:
          - {area: wheels, python: "3.14"}
          - {area: wheels, python: "3.15"}
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    container:
      image: python:${{ matrix.python }}-bookworm
      # The grey-failure tests create network namespaces.
      options: --init --privileged
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade builds the release from its commit.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # For the servers that Debian lacks, such as Redis 7.4.
      - uses: mamba-org/setup-micromamba@v2
        with: {micromamba-binary-path: /usr/local/bin/micromamba, init-shell: none}
      - if: matrix.area == 'apps'
        uses: actions/setup-node@v5
        with: {node-version: 26}
      - if: matrix.area == 'apps'
        uses: actions/setup-go@v6
        with: {go-version-file: tests/apps/programs/goredis/go.mod, cache: false}
      - run: .ci/soak --minutes ${{ inputs.minutes || 120 }} ${{ matrix.area }}
        env:
          EVERWRITE_TEST_PYTHONS: python3
