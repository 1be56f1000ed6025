# A tag vX.Y.Z builds and tests the packages, and attaches them to a draft release. See docs/internals/releasing.md.
name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    container:
      # The packages need the glibc of the system that builds them, and the image gets its libraries.
      image: rust:1.100-bookworm
      # The tests create mount and network namespaces.
      options: --privileged
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Check that the tag names this version
        run: |
          version=$(cargo pkgid --locked --package keypact-cli)
          if [ "v${version##*@}" != "$GITHUB_REF_NAME" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but Cargo.toml has version ${version##*@}."
            exit 1
          fi

      - name: Install the tools, and the security updates for the image
        env:
          DEBIAN_FRONTEND: noninteractive
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          apt-get upgrade --yes
          apt-get install --yes --no-install-recommends \
            adduser binutils busybox ca-certificates dpkg-dev git iproute2 openssl prometheus python3-venv \
            redis-server redis-tools systemd zip
          rustup component add llvm-tools

      - name: Build and test the packages
        run: cargo xtask verify --long --only install --unit install/dist

      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.runner }}
          path: target/distrib
          if-no-files-found: error

  # The gate cannot check advisories, because it runs without the internet.
  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container:
      image: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Check the advisories, licences and sources of the dependencies
        run: |
          cargo install --locked cargo-deny@0.19.0
          cargo deny --locked check advisories licenses sources

  attach:
    needs: [build, dependencies]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          pattern: packages-*

      - name: Create the draft release
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
        run: |
          cat packages-*/SHA256SUMS > SHA256SUMS
          mv packages-*/keypact* .
          rm -r packages-*
          sha256sum --check --strict SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes --title "Keypact ${GITHUB_REF_NAME#v}" ./*
