#!/usr/bin/env bash
# Lints the chart, and renders it with several sets of values. It needs no cluster. The agent then validates the
# rendered configuration of both roles together with the declared settings.
#   check.sh MTXFLEET
set -euo pipefail

mtxfleet=$1
chart=$(dirname "$0")/mtxfleet
if ! command -v helm >/dev/null; then
    echo "Helm chart: helm is not installed; install Helm 3.14 or later to check the chart" >&2
    exit 1
fi
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# Linting and rendering must never use the caller's cluster.
export KUBECONFIG=/dev/null
version=(--kube-version 1.34.0)

fail() {
    echo "Helm chart: $1" >&2
    exit 1
}

# Prints the Nth value of a key in the rendered Secrets, with the pod's paths moved to the work directory.
secret() {
    awk -v key="$1:" '$1 == key { print $2 }' "$work/manifests" | sed -n "$2p" | base64 -d | sed "s|/run/secrets|$work|"
}

render() { helm template mtxfleet "${version[@]}" "$chart" "$@"; }

# Fails unless the last rendering contains each argument.
expect() {
    for text; do
        grep -qF -- "$text" "$work/manifests" || fail "the manifests lack '$text'"
    done
}

check() {
    helm lint --quiet --strict "${version[@]}" "$chart" "$@"
    render "$@" >"$work/manifests"
    render "$@" | cmp -s - "$work/manifests" || fail "$*: two renderings differ"
    [[ $(grep -c '^kind:' "$work/manifests") == "$(grep -c '^  namespace:' "$work/manifests")" ]] ||
        fail "$*: an object has no namespace"
    mkdir -p "$work"/{mtxfleet,settings,archive}
    for key in cluster.key http.token worker.token camera.password viewer.password; do
        sha256sum <<<"$key" | cut -c1-64 >"$work/mtxfleet/$key"
    done
    echo secret >"$work/archive/secret.key"
    secret settings.toml 1 >"$work/settings/settings.toml"
    for role in 1 2; do
        secret agent.toml "$role" >"$work/agent.toml"
        output=$(MTXFLEET_ADVERTISE=127.0.0.1 "$mtxfleet" check-config "$work/agent.toml" 2>&1) || fail "$*: $output"
    done
}

balancer() { render --show-only templates/balancer.yaml "$@"; }

check
check --set autoscaling.enabled=true,autoscaling.ingestion.headroom=0.3
check --set autoscaling.enabled=true \
    --set-json 'autoscaling.distribution.schedule=[{"name": "match", "cron": "0 18 * * 6", "duration": "6h", "min": 3}]'
grep -qxF '[[distribution.schedule]]' "$work/settings/settings.toml" || fail "the settings lack the schedule"
check --set autoscaling.enabled=true,podMonitor.enabled=true,keepSecrets=true,webrtc.enabled=true,balancer.tlsSecret=tls \
    --set archive.url=https://s3.example/recordings,archive.accessKey=key,archive.existingSecret=archive \
    --set-json 'settings.users=[{"name": "gate", "password": "a\"<b", "publish": ["gate/*"]}]' \
    --set-json 'settings.cameras=[{"name": "yard", "url": "rtsp://camera.example/1", "record": false}, {"name": "hall", "url": "srt://camera.example:8890"}]' \
    --set-json 'nodes.config={"log": {"format": "json"}, "mediamtx": {"rtmp": "0.0.0.0:1935"}}'

digest=sha256:$(sha256sum </dev/null | cut -c1-64)
check --values "$chart/../platform-values.yaml" --set "image.digest=$digest,ipv6=true,fullnameOverride=video,nameOverride=cctv" \
    --set priorityClassName=high,ingestion.persistence.enabled=true,containerSecurityContext.readOnlyRootFilesystem=false \
    --set service.type=LoadBalancer,service.loadBalancerIP=192.0.2.1,service.nodePorts.publishRtmp=31935
expect "@$digest" 'rtmp-bind=[::]:1935' 'name: video-ingestion' 'app.kubernetes.io/name: cctv' 'priorityClassName: "high"' \
    'claimName: "video-recordings"' 'readOnlyRootFilesystem: false' 'loadBalancerIP: "192.0.2.1"' 'nodePort: 31935' \
    'externalTrafficPolicy: "Local"' 'team: video' 'serviceAccountName: video-nodes' 'kind: Ingress' 'name: video-clients'
check --set-json 'ingestion.podAnnotations={"eks.amazonaws.com/skip-containers": "proxy"}'
expect 'skip-containers: mediamtx,relay,proxy'
check --set autoscaling.enabled=true,redis.nodeSelector.pool=for-redis --set-json 'redis.tolerations=[{"key": "only-redis"}]'
expect 'pool: for-redis' 'key: only-redis'
check --set clusterAssignsUser=true
if grep -E '^ *(runAsUser|runAsGroup|fsGroup|replicas):' "$work/manifests"; then
    fail "the manifests set a field that the cluster owns"
fi
if grep -rw lookup "$chart/templates"; then
    fail "rendering depends on the cluster"
fi

[[ $(balancer --set balancer.imageTag=a) == "$(balancer --set balancer.imageTag=a,image.tag=b,autoscaling.enabled=true)" ]] ||
    fail "an upgrade of the nodes would restart the balancers"

check --set balancer.autoscaling.enabled=true,balancer.replicas=3
expect 'kind: Deployment, name: mtxfleet-balancer}' 'minReplicas: 3' 'maxReplicas: 10' 'selectPolicy: Disabled' \
    '"autoscaled":true,"name":"mtxfleet-balancer"' '"autoscaled":false,"name":"mtxfleet-ingestion"'
check --set-json 'balancer.autoscaling={"enabled": true, "scaleDown": true, "maxReplicas": 4, "targetCPUUtilizationPercentage": 50}'
expect 'selectPolicy: Max' 'maxReplicas: 4' 'averageUtilization: 50'
[[ $(balancer) == "$(balancer --set balancer.autoscaling.enabled=true)" ]] ||
    fail "enabling balancer.autoscaling would restart the balancers"
# The values of an older release have no balancer.autoscaling.
for values in autoscaling.enabled=true balancer.autoscaling=null; do
    render --set "$values" >"$work/manifests"
    expect '"autoscaled":false,"name":"mtxfleet-balancer"'
    if grep -q HorizontalPodAutoscaler "$work/manifests"; then
        fail "$values: the balancers have an autoscaler"
    fi
done
for replicas in null 0 11; do
    [[ $(render --set "balancer.autoscaling.enabled=true,balancer.replicas=$replicas" 2>&1) == *"balancer.replicas is $replicas;"* ]] ||
        fail "the balancers' autoscaler accepts a minimum of $replicas"
done

# `helm template` omits the notes, so a copy of the chart includes them in a manifest.
cp -r "$chart" "$work/chart"
echo 'notes: {{ include "mtxfleet/templates/NOTES.txt" . | quote }}' >"$work/chart/templates/notes.yaml"
chart=$work/chart render --namespace video --set fullnameOverride=cctv >"$work/manifests"
expect 'MTXFLEET_AGENTS=http://cctv-agents.video.svc:8780' 'name: cctv-agents'

if render --set ingestion.replica=3 >/dev/null 2>&1; then
    fail "the schema accepts a misspelled value"
fi
if render --set 'autoscaling.enabled=true,settings.extra=[distribution]' >/dev/null 2>&1; then
    fail "settings.extra can repeat a section of the scaling policies"
fi
if render --set 'settings.extra=[access]' >/dev/null 2>&1; then
    fail "settings.extra can repeat the section [access]"
fi
render --set existingSecret=own-keys,settings.existingSecret=own-settings >"$work/manifests"
for name in own-keys own-settings; do
    grep -q "secretName: $name" "$work/manifests" || fail "the Secret $name is not mounted"
done
if grep -qE 'mtxfleet-(credentials|settings)' "$work/manifests"; then
    fail "the chart uses a generated Secret although the values name an existing one"
fi
grep -qx "appVersion: $("$mtxfleet" --version | cut -d' ' -f2)" "$chart/Chart.yaml" ||
    fail "appVersion in Chart.yaml is not the agent's version"
