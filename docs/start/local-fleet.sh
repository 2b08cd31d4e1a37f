#!/usr/bin/env bash
# Runs a small fleet on this machine until you press Ctrl-C: two ingestion nodes, a distribution node and a balancer.
# It needs mtxfleet, mediamtx and haproxy on the PATH, listens only on loopback, and keeps its files in ~/mtxfleet-trial.
set -euo pipefail

trial=$HOME/mtxfleet-trial
mkdir -p "$trial"
cd "$trial"

# Usage: create NAME ROLE ADDRESS [OPTION...]
# Each node has its own loopback address, so all nodes can use the default ports.
create() {
    mtxfleet init --directory "$trial/$1" --role "$2" --advertise "$3" "${@:4}" \
        --set "node.id=$1" --set "node.state_dir=$trial/$1/state" --set cluster.min_distribution=1 \
        --set "mediamtx.recording_dir=$trial/$1/recordings" --set "resolver.listen=$3:8700" \
        --set "mediamtx.rtsp=$3:8554" --set "mediamtx.rtsp_listen=$3:8554" --set "mediamtx.api=http://$3:9997" \
        --set "mediamtx.metrics=http://$3:9998" --set "mediamtx.playback=http://$3:9996" >"$1.init.log"
}

# Usage: join NAME ROLE ADDRESS
join() {
    [ -e "$1/agent.toml" ] || mtxfleet invite --config ingest-1/agent.toml | create "$@" --from -
}

[ -e ingest-1/agent.toml ] || create ingest-1 ingestion 127.0.0.11
join ingest-2 ingestion 127.0.0.12
join dist-1 distribution 127.0.0.21

# The balancer's helper processes normally outlive it, so that upgrades disconnect no clients. --drain-on-stop stops them.
trap 'kill $(jobs -p) 2>/dev/null; wait' EXIT
for node in ingest-1 ingest-2 dist-1; do
    TZ=UTC mediamtx "$node/mediamtx.yml" >"$node/mediamtx.log" 2>&1 &
    mtxfleet agent --config "$node/agent.toml" >"$node/agent.log" 2>&1 &
done
for _ in $(seq 60); do
    [ -s ingest-1/worker.token ] || sleep 0.5
done
mtxfleet balancer --name lb-1 --dir "$trial/lb-1" --agents http://127.0.0.11:8780 --worker-token-file ingest-1/worker.token \
    --ingestion-bind 127.0.0.1:8554 --distribution-bind 127.0.0.1:9554 --drain-on-stop 3s >balancer.log 2>&1 &

echo "The fleet is running. Its status page is at http://127.0.0.11:8780/"
echo "The logs are in $trial. Press Ctrl-C to stop the fleet."
wait -n || true
echo "One of the fleet's programs has exited. Its log in $trial says why." >&2
exit 1
