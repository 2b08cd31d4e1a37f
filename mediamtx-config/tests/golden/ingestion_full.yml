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
  - user: "camera"
    pass: "sha256:BdSWkrdV+ZxFBLUQQY7+7uv9RmiSVA8nrPmjGjJtZQQ="
    ips: []
    permissions:
      - action: "publish"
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
rtspEncryption: "optional"
rtspAddress: "0.0.0.0:8554"
rtspsAddress: "0.0.0.0:8322"
rtspServerKey: "tls.key"
rtspServerCert: "tls.crt"
rtspTrustedProxies:
  - "10.0.0.0/24"
rtmp: true
rtmpEncryption: "no"
rtmpAddress: "0.0.0.0:1935"
rtmpTrustedProxies:
  - "10.0.0.0/24"
srt: true
srtAddress: "0.0.0.0:8890"
moq: true
moqHTTP2Address: "0.0.0.0:8892"
moqHTTP3Address: "0.0.0.0:8892"
moqQUICAddress: "0.0.0.0:8893"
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
