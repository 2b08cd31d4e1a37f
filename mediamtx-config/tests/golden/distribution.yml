# Distribution node of mtxfleet, for MediaMTX 1.20. Generated file, do not edit.
logDestinations:
  - "stdout"
dumpPackets: false
runOnConnect: ""
runOnDisconnect: ""
hlsDirectory: ""
moqServerKey: "auto.key"
moqServerCert: "auto.crt"
logLevel: "info"
readTimeout: "15s"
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
      - action: "read"
        path: ""
api: true
apiAddress: "127.0.0.1:9997"
apiAllowOrigins: []
metrics: true
metricsAddress: "127.0.0.1:9998"
metricsAllowOrigins: []
pprof: false
playback: false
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
  record: false
  recordPath: "./unmanaged-recordings/%path/%Y-%m-%d_%H-%M-%S-%f"
  # Zero turns the cleaner off. It would delete files even though recording is off.
  recordDeleteAfter: "0s"
paths:
  "~^(.+)$":
    # The agent redirects to the stream's owner or relays the stream (distribution.source). A redirect keeps the
    # credentials but not the query string, so the agent adds that to the owner's address.
    source: "rtsp://fleet:0123456789abcdef0123456789abcdef@127.0.0.1:8700/$G1?pull=dist-1"
    sourceOnDemand: true
    sourceOnDemandStartTimeout: "10s"
    sourceOnDemandCloseAfter: "10s"
    rtspTransport: "tcp"
    useAbsoluteTimestamp: true
    record: false
