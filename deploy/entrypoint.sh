#!/bin/sh
# The image's entry point. It takes Keypact's commands, and those that the image of Redis is given.
set -eu

if [ $# -eq 0 ]; then
  # A node of a cluster is recognized by its first settings, or later by its data.
  if [ -n "${KEYPACT_BOOTSTRAP:-}${KEYPACT_JOIN:-}" ] || [ -e /data/node ]; then
    exec keypact serve --dir /data/node
  fi
  exec keypact redis-server
fi

case $1 in
  -h* | --help | -V* | --version) exec keypact "$@" ;;
  -* | *.conf) exec keypact redis-server "$@" ;;
  redis-* | valkey-* | keypact | sh | bash | */*) exec "$@" ;;
  *) exec keypact "$@" ;;
esac
