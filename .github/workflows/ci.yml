# Untested: this workflow has never run on GitHub. `.ci/run` has, on Debian 12.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: debian:12
      # The tests run as root, and create namespaces, mounts and loop devices. Guest memory is in /dev/shm.
      options: --privileged --init --shm-size 8g
    steps:
      # Without git, the checkout would be an archive without history.
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git make
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the tests build the earlier releases
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-go@v5
        with:
          go-version-file: go.mod
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: mount -o remount,exec /dev/shm
      - run: .ci/run
