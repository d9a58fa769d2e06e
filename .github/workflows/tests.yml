# Hosted tests and releases. They call what everybody calls: .ci/run and make dist.
name: tests
on:
  push: {branches: [main], tags: ["v*"]}
  pull_request:

jobs:
  test:
    runs-on: ubuntu-latest
    # As root, with links of its own between ranks, and memory that DeepSpeed's ranks share.
    container: {image: "python:3.15", options: --privileged --shm-size=2g}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
      - run: .ci/run

  release:
    if: startsWith(github.ref, 'refs/tags/v')
    needs: test
    runs-on: ubuntu-latest
    environment: release
    permissions: {contents: read, id-token: write}
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with: {python-version-file: .python-version}
      - run: make dist TAG="$GITHUB_REF_NAME"
        env: {REPOSITORY: "${{ github.server_url }}/${{ github.repository }}"}
      - uses: pypa/gh-action-pypi-publish@release/v1
