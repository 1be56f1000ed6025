# Builds Keypact on a Mac, and kills a leader there. Linux can only compile for macOS; see docs/internals/testing.md.
name: macos

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  try:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Install Rust
        run: |
          rustup toolchain install 1.100 --profile minimal
          rustup override set 1.100

      - name: Test the crates that call the system
        run: cargo test --locked --package keypact-storage --package keypact-server

      - name: Kill a leader under load
        run: cargo run --locked --package keypact-cli --no-default-features -- demo
