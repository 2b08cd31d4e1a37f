# docs/deploy/kubernetes.md explains these values with examples.

# The chart ignores this value. An umbrella chart can use it as the `condition` of its dependency.
enabled: true

# Replace "mtxfleet" in names and labels, or the whole prefix of names. Do not change them after the installation.
# The prefix is cut to 32 characters, which must differ between the releases in a namespace.
nameOverride: ""
fullnameOverride: ""

image:
  # Build the image with `make image`, and push it to a registry that your cluster can reach.
  repository: localhost/mtxfleet
  # Defaults to the chart's appVersion. The image must not be older than the chart.
  tag: ""
  # For example sha256:0123... It takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Values for all pods. Each component also has its own podLabels and priorityClassName.
podLabels: {}
priorityClassName: ""
# These are merged into defaults that pass the `restricted` Pod Security Standard. Any user and group ID works.
podSecurityContext: {}
containerSecurityContext: {}
# Omit the default runAsUser, runAsGroup and fsGroup, for a cluster that assigns them, such as OpenShift.
clusterAssignsUser: false

# Listen on IPv6 as well as IPv4. Set this if the pods' primary addresses or the Service use IPv6.
ipv6: false

# Name of your own Secret with the keys cluster.key, http.token and worker.token. It also needs camera.password and
# viewer.password unless settings.defaultUsers is false. If this is empty, the setup Job generates the Secret.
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
  # true, or if it is null.
  replicas: 2
  # Requests and limits of the agent and MediaMTX containers. CPU usage is measured against the CPU limit.
  agentResources:
    requests: {cpu: 50m, memory: 64Mi}
  mediamtxResources:
    requests: {cpu: 100m, memory: 128Mi}
  # One PersistentVolumeClaim for the recordings of all ingestion pods. `helm uninstall` keeps it.
  persistence:
    enabled: false
    size: 100Gi
    storageClassName: ""
    # ReadWriteOnce works only if all ingestion pods run on one Kubernetes node.
    accessModes: [ReadWriteMany]
    # Use your own claim instead.
    existingClaim: ""
  # Any other volume source for the recordings, for example a generic ephemeral volume. Defaults to an emptyDir.
  recordingsVolume: {}
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ""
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
  podLabels: {}
  priorityClassName: ""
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
  # A HorizontalPodAutoscaler for the balancers, with `replicas` as its minimum. It needs the Kubernetes Metrics Server.
  autoscaling:
    enabled: false
    maxReplicas: 10
    # Relative to the CPU request in `resources`.
    targetCPUUtilizationPercentage: 80
    # Also remove balancers when the load falls, which disconnects their cameras and viewers.
    scaleDown: false
  # Pin this to upgrade the nodes without restarting the balancers. It can be TAG or TAG@DIGEST, and defaults to the
  # image of the nodes.
  imageTag: ""
  # The time that a terminating balancer has to drain.
  terminationGracePeriodSeconds: 60
  # Name of a kubernetes.io/tls Secret, or of one whose key tls-combined.pem holds a certificate and its private key.
  # It enables RTSPS, and serves HLS and WHEP over TLS only.
  tlsSecret: ""
  extraArgs: []
  # All RTSP and HLS traffic passes through the balancers.
  resources:
    requests: {cpu: 200m, memory: 128Mi}
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ""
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
    publishRtmp: 1935
    watchRtmp: 2935
  # Fixed node ports, with the same keys as `ports`.
  nodePorts: {}
  # These are copied to the Service's spec unless they are empty. The policy Local preserves the clients' addresses.
  externalTrafficPolicy: ""
  clusterIP: ""
  externalIPs: []
  loadBalancerIP: ""
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  ipFamilyPolicy: ""
  ipFamilies: []

# An Ingress for browsers. RTSP and RTMP need the Service.
ingress:
  enabled: false
  ingressClassName: ""
  annotations: {}
  # Host names for HLS, and for WebRTC signalling.
  hosts: []
  whepHosts: []
  # For example [{secretName: video-tls, hosts: [video.example]}].
  tls: []

# Restrict incoming connections. The lists hold NetworkPolicy peers, such as {ipBlock: {cidr: 10.1.0.0/16}}.
networkPolicy:
  enabled: false
  # The peers that may reach the Service's ports. An empty list admits all.
  clients: []
  # The peers that may reach every port of the nodes and balancers, such as workers and Prometheus.
  trusted: []

rtmp:
  enabled: false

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
  # Name of a Secret with the key secret.key. It is used only together with accessKey.
  existingSecret: ""

# Let the fleet's orchestrators scale the ingestion and distribution pods. Do not add a HorizontalPodAutoscaler for those.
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
  nodeSelector: {}
  tolerations: []
  podLabels: {}
  priorityClassName: ""

# The Job that generates the credentials and sets the replica counts at each installation and upgrade.
setup:
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ""
  # These default to the values of the ingestion pods and their agent.
  resources: {}
  nodeSelector: {}
  tolerations: []

# The service account of the ingestion and distribution pods.
serviceAccount:
  create: true
  # Defaults to the prefix of the release's names.
  name: ""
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
