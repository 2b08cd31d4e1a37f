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
authMethod: "http"
authHTTPAddress: "http://127.0.0.1:8710/"
authHTTPExclude: []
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
rtspTrustedProxies:
  - "10.0.0.3/32"
rtmp: false
srt: false
moq: false
hls: true
hlsAddress: "0.0.0.0:8888"
hlsVariant: "lowLatency"
hlsAlwaysRemux: false
hlsTrustedProxies:
  - "0.0.0.0/0"
  - "::/0"
webrtc: true
webrtcAddress: "0.0.0.0:8889"
webrtcLocalUDPAddress: "0.0.0.0:8189"
webrtcLocalTCPAddress: "0.0.0.0:8189"
webrtcAdditionalHosts:
  - "203.0.113.7"
webrtcTrustedProxies:
  - "10.0.0.3/32"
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
