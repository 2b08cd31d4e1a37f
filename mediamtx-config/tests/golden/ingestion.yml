# Ingestion node of mtxfleet, for MediaMTX 1.20. Generated file, do not edit.
logDestinations:
  - "stdout"
dumpPackets: false
runOnConnect: ""
runOnDisconnect: ""
hlsDirectory: ""
moqServerKey: "auto.key"
moqServerCert: "auto.crt"
logLevel: "info"
readTimeout: "25s"
writeTimeout: "10s"
# Must be the same on every node, because a server that splits packets renumbers them.
writeQueueSize: 2048
udpMaxPayloadSize: 1452
authMethod: "internal"
authInternalUsers:
  - user: "fleet"
    pass: "0123456789abcdef0123456789abcdef"
    ips: []
    permissions:
      - action: "read"
        path: ""
  - user: "fleet"
    pass: "0123456789abcdef0123456789abcdef"
    ips:
      - "127.0.0.1"
      - "::1"
    permissions:
      - action: "api"
        path: ""
      - action: "metrics"
        path: ""
      - action: "playback"
        path: ""
  - user: "any"
    pass: ""
    ips: []
    permissions:
      - action: "publish"
        path: ""
      - action: "read"
        path: ""
api: true
apiAddress: "127.0.0.1:9997"
apiAllowOrigins: []
metrics: true
metricsAddress: "127.0.0.1:9998"
metricsAllowOrigins: []
pprof: false
playback: true
playbackAddress: "127.0.0.1:9996"
playbackAllowOrigins: []
rtsp: true
# UDP cannot cross a TCP load balancer.
rtspTransports:
  - "tcp"
rtspEncryption: "no"
rtspAddress: "0.0.0.0:8554"
rtspTrustedProxies: []
rtmp: false
srt: false
moq: false
hls: false
webrtc: false
pathDefaults:
  source: "publisher"
  runOnInit: ""
  runOnDemand: ""
  runOnUnDemand: ""
  runOnAvailable: ""
  runOnUnavailable: ""
  runOnOnline: ""
  runOnOffline: ""
  runOnRead: ""
  runOnUnread: ""
  runOnRecordSegmentCreate: ""
  runOnRecordSegmentComplete: ""
  overridePublisher: true
  useAbsoluteTimestamp: false
  record: true
  recordPath: "/var/lib/mtxfleet/recordings/%path/%Y-%m-%d_%H-%M-%S-%f"
  recordFormat: "fmp4"
  recordPartDuration: "200ms"
  recordSegmentDuration: "30s"
  recordDeleteAfter: "300s"
paths:
  all_others: {}
