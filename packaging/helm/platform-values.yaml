# Values that check.sh renders and that `make k8s-test` installs.
enabled: true
podLabels: {team: video}
podSecurityContext: {runAsUser: 1000680000, runAsGroup: 0, fsGroup: 1000680000}
serviceAccount: {name: video-nodes}
rtmp: {enabled: true}
balancer: {tlsSecret: video-tls}
service: {type: NodePort, externalTrafficPolicy: Local}
ingress:
  enabled: true
  hosts: [video.example]
  tls: [{secretName: video-tls, hosts: [video.example]}]
networkPolicy:
  enabled: true
  trusted: [{podSelector: {matchLabels: {app: load}}}]
