#!/bin/bash
# Runs one node of a Ray cluster until it gets SIGTERM or Ctrl-C, with token authentication and
# without usage statistics.
#
#   (umask 077; openssl rand -hex 32 > /shared/ray_token)       once
#   export RAY_AUTH_MODE=token RAY_AUTH_TOKEN_PATH=/shared/ray_token     in every shell
#   examples/ray/start_node.sh head                             on the head
#   examples/ray/start_node.sh HEAD_ADDRESS                     on every other host
#   torchtitan run FILE --cluster.launcher ray --job.dump_folder /shared/run-1     on the head
#
# Further arguments go to `ray start`, such as --node-ip-address for a host with several networks.
# This has run on hosts made of Linux namespaces, without GPUs.

set -eu
if [ $# -lt 1 ] || [ ! -s "${RAY_AUTH_TOKEN_PATH:-}" ]; then
    echo "usage: RAY_AUTH_TOKEN_PATH=FILE start_node.sh head|HEAD_ADDRESS [OPTION ...]" >&2
    exit 2
fi

export RAY_AUTH_MODE=token
export RAY_USAGE_STATS_ENABLED=0
export RAY_USAGE_STATS_REPORT_URL=disabled  # Ray posts one report even if statistics are off
export RAY_memory_monitor_refresh_ms=0  # at 95 % of a node's memory, Ray would kill all its roles
# After SIGTERM, the node's replica groups get this long to finish their step. Ray's default is 30 s.
export RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S=${RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S:-900}

trap '' HUP  # a shutdown sends it with SIGTERM, and it would end Ray before the job has saved

if [ "$1" = head ]; then
    role=(--head --port=6379 --include-dashboard=false)
else
    role=(--address="$1:6379")
fi
exec ray start --block --disable-usage-stats "${role[@]}" "${@:2}"
