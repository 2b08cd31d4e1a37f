{{- $name := include "mtxfleet.name" . }}
{{- $ports := .Values.service.ports }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "mtxfleet.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "mtxfleet.selector" . | nindent 4 }}
    app.kubernetes.io/component: balancer
  ports:
    - {name: publish, port: {{ $ports.publish }}, targetPort: 8554}
    - {name: watch, port: {{ $ports.watch }}, targetPort: 9554}
    {{- if .Values.hls.enabled }}
    - {name: hls, port: {{ $ports.hls }}, targetPort: 9888}
    {{- end }}
    {{- if .Values.webrtc.enabled }}
    - {name: whep, port: {{ $ports.whep }}, targetPort: 9889}
    {{- end }}
    {{- if .Values.balancer.tlsSecret }}
    - {name: publish-tls, port: {{ $ports.publishTls }}, targetPort: 8322}
    - {name: watch-tls, port: {{ $ports.watchTls }}, targetPort: 9322}
    {{- end }}
---
# The agents' HTTP API, for balancers, workers and the status page.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-agents
  labels: {{- include "mtxfleet.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "mtxfleet.selector" . | nindent 4 }}
    mtxfleet.io/node: "true"
  ports:
    - {name: http, port: 8780}
---
# Gossip seeds. A pod becomes ready only after it has joined, so this Service also lists pods that are not ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-gossip
  labels: {{- include "mtxfleet.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "mtxfleet.selector" . | nindent 4 }}
    mtxfleet.io/node: "true"
  ports:
    - {name: gossip, port: 7946, protocol: UDP}
