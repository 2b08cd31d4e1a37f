# docs/deploy/kubernetes.md explains these values with examples.

image:
  # Build the image with `make image`, and push it to a registry that your cluster can reach.
  repository: localhost/mtxfleet
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Name of your own Secret with the keys cluster.key, http.token and worker.token. It also needs camera.password and
# viewer.password unless settings.defaultUsers is false. If this is empty, the chart generates the Secret. Set it if you
# use `helm template`, Argo CD or another tool that cannot look up the existing values, because every rendering would
# generate new ones.
existingSecret: ""

# Keep the generated credentials and the stored settings after `helm uninstall`.
keepSecrets: false

# Fleet settings. `helm upgrade` applies changes without restarting pods.
settings:
  # Create the users `camera` (publishes any stream) and `viewer` (watches any stream and its recordings).
  defaultUsers: true
  # Entries of [[access.user]], for example {name: gate, password: secret, publish: ["gate/*"]}.
  users: []
  # Entries of [[camera]], for example {name: yard, url: "rtsp://10.1.1.20/stream1", user: admin, password: secret}.
  cameras: []
  # Other keys of [access], for example origins.
  access:
    open: false
  # Other sections of the fleet settings, as TOML.
  extra: ""
  # Name of your own Secret whose key settings.toml replaces all of the above and the autoscaling policies.
  existingSecret: ""

ingestion:
  # An upgrade keeps the current number of pods unless you change this value. It is ignored if autoscaling.enabled is
  # true. With `helm template` or Argo CD, set it to null if another autoscaler manages the Deployment.
  replicas: 2
  # Requests and limits of the agent and MediaMTX containers. CPU usage is measured against the CPU limit.
  agentResources:
    requests: {cpu: 50m, memory: 64Mi}
  mediamtxResources:
    requests: {cpu: 100m, memory: 128Mi}
  # The volume source for the rolling recording, for example a generic ephemeral volume. Defaults to an emptyDir.
  recordingsVolume: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}

distribution:
  replicas: 2
  agentResources:
    requests: {cpu: 50m, memory: 64Mi}
  # Each of the pod's streams passes once through the relay container.
  relayResources:
    requests: {cpu: 50m, memory: 64Mi}
  mediamtxResources:
    requests: {cpu: 100m, memory: 128Mi}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}

# Values for the pods of both roles.
nodes:
  # The time that a terminating pod has to drain.
  terminationGracePeriodSeconds: 120
  # The pause between two steps of a rollout. Kubernetes does not wait for a terminating pod, so this should be about
  # as long as a drain.
  minReadySeconds: 10
  # Additional keys of agent.toml by section, for example {log: {format: json}}. A change restarts the pods.
  config: {}
  # Additional environment variables, volumes and mounts of the agent container.
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  hostAliases: []

balancer:
  replicas: 2
  # Pin this to upgrade the nodes without restarting the balancers. Defaults to image.tag.
  imageTag: ""
  # The time that a terminating balancer has to drain.
  terminationGracePeriodSeconds: 60
  # Name of a Secret whose key tls-combined.pem holds a certificate and its private key. It enables RTSPS, and serves
  # HLS and WHEP over TLS only.
  tlsSecret: ""
  extraArgs: []
  # All RTSP and HLS traffic passes through the balancers.
  resources:
    requests: {cpu: 200m, memory: 128Mi}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}

# The Service that cameras and viewers connect to.
service:
  type: ClusterIP
  annotations: {}
  ports:
    publish: 8554
    watch: 9554
    hls: 9888
    whep: 9889
    publishTls: 8322
    watchTls: 9322

hls:
  enabled: true

webrtc:
  # WebRTC media flows directly from a distribution pod, so this puts those pods on the host network. It allows one
  # distribution pod per Kubernetes node, and needs the `privileged` Pod Security Standard.
  enabled: false
  # Addresses at which browsers reach the Kubernetes nodes, if they are not on the nodes' interfaces.
  publicAddresses: []

# Object storage for recordings. An ingestion pod uploads its recordings before it terminates.
archive:
  # For example https://s3.eu-central-1.amazonaws.com/recordings
  url: ""
  region: ""
  # Leave these empty to use the pod's own AWS identity. See serviceAccount.annotations.
  accessKey: ""
  # Name of a Secret with the key secret.key.
  existingSecret: ""

# Let the fleet's orchestrators set the number of replicas. Do not add a HorizontalPodAutoscaler as well.
autoscaling:
  enabled: false
  # The scaling policies: any keys of [ingestion] and [distribution]. Changes do not restart pods.
  ingestion: {min: 2, max: 10, assumed_lead: 20s}
  distribution: {min: 2, max: 20, assumed_lead: 20s}

# Redis holds the orchestrator elections, so only autoscaling needs it.
redis:
  # For example redis://user:password@redis.example:6379. If this is empty, the chart starts a small Redis.
  url: ""
  image: docker.io/library/redis:7.4-alpine
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {memory: 192Mi}

serviceAccount:
  # For example eks.amazonaws.com/role-arn, to give the pods an AWS identity.
  annotations: {}

podDisruptionBudget:
  enabled: true

# Spread each Deployment over these node labels where possible.
topologySpreadKeys: [kubernetes.io/hostname, topology.kubernetes.io/zone]

# Requires the Prometheus Operator.
podMonitor:
  enabled: false
  interval: 15s
  labels: {}

clusterDomain: cluster.local
