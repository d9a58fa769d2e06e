# The long variants of the tests: all combinations, fresh random examples and the long benchmarks.
name: weekly
on:
  schedule: [{cron: "17 3 * * 0"}]
  workflow_dispatch:

permissions: {contents: read}

jobs:
  long:
    runs-on: ubuntu-latest
    # As root, with links of its own between ranks, and memory that DeepSpeed's ranks share.
    container: {image: "python:3.15", options: --privileged --shm-size=2g}
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
      - run: make test-long
